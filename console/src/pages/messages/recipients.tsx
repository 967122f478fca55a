// Says where a published message goes.

import type { Changed } from "../../api/types";
import { count, plural } from "../../lib/format";
import { Missing, Notice } from "../../ui/notices";
import { Text } from "../../ui/text";

type Report = Changed<"/mqtt/publish">;
type Recipients = NonNullable<Report["recipients"]>;

function summary({ online, offline, complete }: Recipients): string {
  if (online + offline === 0)
    return complete
      ? "No MQTT session will get it."
      : "The count is incomplete, and found no session that will get it.";
  return `${complete ? "" : "At least "}${count(online)} online and ${plural(offline, "offline session")} will get it.`;
}

export const Published = ({ of: { topic, recipients, warning } }: { of: Report }) => (
  <>
    Published to <Text of={topic} />. {recipients && summary(recipients)}
    {warning && (
      <>
        But <Text of={warning} max={600} />.
      </>
    )}
  </>
);

/** Keeps the dialog open with the reasons if a session misses the command. */
export function outcomeOf(report: Report) {
  const { recipients } = report;
  if (!recipients || (recipients.complete && recipients.reasons.length === 0))
    return { done: <Published of={report} /> };
  const show = (
    <>
      <Notice tone={recipients.online + recipients.offline === 0 ? "warn" : "plain"}>
        <Published of={report} />
        {recipients.reasons.map((reason) => (
          <div key={reason}>
            <Text of={`${reason.charAt(0).toUpperCase()}${reason.slice(1)}.`} max={600} />
          </div>
        ))}
      </Notice>
      <Missing nodes={recipients.unreachable} />
    </>
  );
  return { show };
}
