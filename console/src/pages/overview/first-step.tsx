// What the overview of a cluster without topics and devices tells a new user to do.

import { session } from "../../api/client";
import { useRead } from "../../api/hooks";
import { kcat, legend, mosquitto, node } from "../../lib/commands";
import { link } from "../../lib/router";
import { useStore } from "../../lib/store";
import { Card } from "../../ui/layout";
import { Copyable } from "../../ui/notices";

export function FirstStep() {
  const fleet = useRead("/mqtt/fleet", undefined).data;
  // The commands name the node's listeners.
  const status = useStore(node);
  if (!status || !fleet || fleet.online + fleet.offline > 0 || fleet.unreachable.length > 0) return null;

  const publish = mosquitto("pub", "-q 1 -t sensors/kitchen/temp -m 21.5");
  const hint = legend(publish);
  return (
    <Card title="Connect your first device">
      <div class="part form">
        {session.value && (
          <p>
            A device needs <a href={link("/users")}>a user</a>, and <a href={link("/acls")}>an ACL</a> that lets it
            write its topics.
          </p>
        )}
        <p>Any MQTT client can connect. To try it, publish a message:</p>
        <Copyable text={publish} />
        <p>
          It appears under <a href={link("/messages")}>Messages</a>, and Kafka clients read it from the topic{" "}
          <code>sensors</code>:
        </p>
        <Copyable text={kcat("-C -t sensors")} />
        {hint && <p class="faint">{hint}</p>}
      </div>
    </Card>
  );
}
