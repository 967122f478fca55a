import { useEffect, useState } from "preact/hooks";

/** Returns a signal that aborts when the component is removed. While `isBusy`, the browser asks before the tab closes. */
export function useLeaving(isBusy: boolean): AbortSignal {
  const [controller] = useState(() => new AbortController());
  useEffect(() => () => controller.abort(), [controller]);
  useEffect(() => {
    if (!isBusy) return;
    const ask = (event: Event) => event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  }, [isBusy]);
  return controller.signal;
}
