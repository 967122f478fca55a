import { type Loaded, reload } from "../api/hooks";
import { dateTime } from "../lib/format";

/** Says how old a panel is that does not refresh by itself. */
export function Age({ of: { loadedAtMs } }: { of: Loaded<unknown> }) {
  if (loadedAtMs === undefined) return null;
  return (
    <div class="pager">
      <span>As of {dateTime(loadedAtMs)}</span>
      <button type="button" class="small" onClick={reload}>
        Refresh
      </button>
    </div>
  );
}
