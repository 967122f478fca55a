// The lag time of a consumer group, a share group or a shared subscription.

import type { Group } from "../api/types";
import { duration } from "../lib/format";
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

export function Trend({ of: lag }: Props) {
  if (!lag?.trend) return <Text of={null} />;
  if (lag.trend === "steady") return <Badge tone="plain">Steady</Badge>;
  return lag.trend === "growing" ? <Badge tone="warn">Growing</Badge> : <Badge tone="good">Shrinking</Badge>;
}
