import { useListing } from "../../api/hooks";
import { dateTime } from "../../lib/format";
import { Card } from "../../ui/layout";
import { Listing } from "../../ui/table";
import { Text } from "../../ui/text";

/** Nothing, unless a transaction is open. */
export function Transactions() {
  const open = useListing("/cluster/transactions", {}, "transactions");
  if (!open.data?.items.length && !open.previous) return null;
  return (
    <Card title="Open transactions">
      <Listing
        label="Open transactions"
        of={open}
        id={(it) => `${it.node}/${it.id}`}
        empty={null}
        columns={[
          ["Transactional id", (it) => <Text of={it.id} />],
          ["State", (it) => it.state],
          ["Began", (it) => dateTime(it.started_ms)],
          ["Times out", (it) => dateTime(it.started_ms + it.timeout_ms)],
          ["Topics", (it) => <Text of={it.topics.join(", ")} max={300} />],
        ]}
      />
    </Card>
  );
}
