import { isDenial, session } from "../../api/client";
import { recent } from "../../lib/format";
import { link } from "../../lib/router";
import { Card } from "../../ui/layout";
import { Empty, Failure, Loading } from "../../ui/notices";
import { PayloadLine } from "../../ui/payload";
import { Table } from "../../ui/table";
import { Code } from "../../ui/text";
import { Unavailable } from "../messages/list";
import { idOf, useTail } from "../messages/records";

const SHOWN_MAX = 8;

/** The newest messages that a device has published, kept up to date. */
export function Published({ id }: { id: string }) {
  const { items, unavailable, error } = useTail({ filter: "#", client_id: id, decode: "all" }, false, SHOWN_MAX);
  if (isDenial(error)) {
    return (
      <Card title="Published">
        <Empty title="You may not read MQTT messages" />
      </Card>
    );
  }
  return (
    <Card title="Published" tools={<a href={link("/messages", { client_id: id, from: "newest" })}>All its messages</a>}>
      <Failure error={error} />
      <Unavailable partitions={unavailable} />
      {!items && !error && <Loading />}
      {items?.length === 0 && (
        <Empty title={session.value ? "No recent messages that you may read" : "No recent messages"} />
      )}
      {!!items?.length && (
        <Table
          label="Published"
          items={items}
          id={idOf}
          columns={[
            ["Time", (record) => recent(record.timestamp_ms), "nowrap"],
            [
              "Topic",
              ({ mqtt }) => (
                <a href={link("/messages", { filter: mqtt?.topic })}>
                  <Code of={mqtt?.topic ?? null} />
                </a>
              ),
            ],
            ["Payload", (record) => <PayloadLine content={record.value} decoded={record.decoded} max={200} />],
          ]}
        />
      )}
    </Card>
  );
}
