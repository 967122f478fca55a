// The lag time of a consumer group, a share group or a shared subscription.

import type { Group } from "../api/types";
import { count, duration } from "../lib/format";
import { Badge } from "./notices";
import { Text } from "./text";

interface Props {
  of: Group["lag_time"];
}

const PARTIAL = "A partition could not be read, or has a record without a plausible timestamp.";

export function BehindBy({ of: lag }: Props) {
  if (!lag) return <Text of={null} />;
  if (lag.complete) return <>{duration(lag.seconds)}</>;
  return <span title={PARTIAL}>{lag.seconds > 0 ? `${duration(lag.seconds)}+` : "Unknown"}</span>;
}

const LOST = "Offsets were deleted before the group had read them. Not every offset holds a record for the group.";

/** A deletion of unread records shortens the lag too, so it takes the place of the trend. */
export function Trend({ of: { lag_time: lag, lost } }: { of: Pick<Group, "lag_time" | "lost"> }) {
  if (lost > 0) {
    return (
      <span title={LOST}>
        <Badge tone="bad">May have lost {count(lost)}</Badge>
      </span>
    );
  }

  if (!lag?.trend) return <Text of={null} />;
  if (lag.trend === "steady") return <Badge tone="plain">Steady</Badge>;
  return lag.trend === "growing" ? <Badge tone="warn">Growing</Badge> : <Badge tone="good">Shrinking</Badge>;
}
