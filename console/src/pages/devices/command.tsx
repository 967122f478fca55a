import { change } from "../../api/client";
import { useRead } from "../../api/hooks";
import type { Session } from "../../api/types";
import { matches, plainFilter } from "../../lib/topics";
import { Change } from "../../ui/dialog";
import { type Fields, Input, Lines } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { Encoding, mqttPayloadOf } from "../messages/publish";
import { outcomeOf } from "../messages/recipients";

const SUBSCRIPTIONS_MAX = 1_000;

const exampleOf = (filter: string) => filter.replace(/[+#]/g, "command");

/** Publishes at QoS 1, so that the command waits for an offline device. */
export function SendCommand({ to: { client_id: id, online, subscriptions: total } }: { to: Session }) {
  const subscriptions = useRead("/mqtt/subscriptions", { client_id: id, limit: SUBSCRIPTIONS_MAX }).data;
  const filters = subscriptions?.items.map(({ filter }) => plainFilter(filter)) ?? [];
  // A filter without the client id may be that of the whole fleet, so the user must pick it on purpose.
  const own = filters.find((filter) => filter.split("/").includes(id));
  const send = async (fields: Fields) => {
    const topic = fields.text("topic");
    // The list omits the subscriptions that the user may not see, and one of those may match.
    const isListed = subscriptions?.next === null && subscriptions.items.length >= total;
    // Whether `$queue/` is a prefix or a level depends on the node's configuration.
    const isSubscribed = subscriptions?.items.some(
      ({ filter }) => matches(filter, topic) || matches(plainFilter(filter), topic),
    );
    if (isListed && !isSubscribed) {
      const hint = filters.length > 0 ? ` It subscribes to ${filters.join(", ")}` : "";
      throw new Error(`None of the device's subscriptions matches this topic.${hint}`);
    }
    return outcomeOf(
      await change("/mqtt/publish", { topic, payload: mqttPayloadOf(fields), qos: 1 }, { recipients: true }),
    );
  };
  return (
    <Change label="Send command" submit="Send" icon="send" kind="primary" run={send} isPublish>
      {!online && (
        <Notice tone="plain">The device is offline. The command waits if its subscription has QoS 1 or 2.</Notice>
      )}
      <Input
        label="Topic"
        name="topic"
        initial={own && exampleOf(own)}
        suggestions={[...new Set(filters.map(exampleOf))]}
        hint="Every client that subscribes to this topic gets the command."
        required
      />
      <Lines label="Payload" name="payload" rows={4} />
      <Encoding isMqtt />
    </Change>
  );
}
