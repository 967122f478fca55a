// Whether a device is connected, and why it was disconnected.

import { Badge } from "../../ui/notices";
import { Code } from "../../ui/text";

const REASONS = new Map([
  ["client", "The client disconnected"],
  ["client_with_will", "The client disconnected, and asked for its will"],
  ["connection_lost", "The connection was lost"],
  ["keep_alive", "The keep alive ran out"],
  ["write_stall", "The client stopped reading"],
  ["taken_over", "Another connection took the client id"],
  ["kicked", "An operator kicked it"],
  ["user_removed", "Its user was removed"],
  ["password_changed", "Its password was changed"],
  ["banned", "It was banned"],
  ["certificate_revoked", "Its certificate was revoked"],
  ["token_expired", "Its token expired"],
  ["shutdown", "The node stopped"],
  ["moved", "The node was drained"],
  ["rebalanced", "An operator rebalanced the clients"],
  ["cut_off", "The node lost contact with the cluster"],
  ["slow_consumer", "The client was too far behind"],
  ["not_authorized", "The ACLs denied one of its packets"],
  ["node_lost", "Its node was lost"],
]);

export const Reason = ({ of: reason }: { of: string }) => <>{REASONS.get(reason) ?? <Code of={reason} />}</>;

export const Presence = ({ online }: { online: boolean }) =>
  online ? <Badge tone="good">Online</Badge> : <Badge>Offline</Badge>;
