// The recent disconnects and the last rejected login of a client id.

import type { Read } from "../../api/types";
import { dateTime } from "../../lib/format";
import { Card, Facts } from "../../ui/layout";
import { Table } from "../../ui/table";
import { Code, Text } from "../../ui/text";
import { Reason } from "./state";

export function History({ of: { disconnects, last_rejection: rejection } }: { of: Read<"/mqtt/device"> }) {
  return (
    <>
      {rejection && (
        <Card title="Last rejected login">
          <div class="part columns">
            <Facts
              of={[
                ["Rejected", `${dateTime(rejection.at_ms)}, at node ${rejection.node}`],
                ["Cause", <Code of={rejection.reason} />],
              ]}
            />
            <Facts
              of={[
                ["From", <Code of={rejection.host} />],
                ["Claimed user", <Text of={rejection.user} />],
              ]}
            />
          </div>
        </Card>
      )}
      {disconnects.length > 0 && (
        <Card title="Recent disconnects">
          <Table
            label="Recent disconnects"
            items={disconnects.map((end, index) => ({ ...end, index }))}
            id={(end) => end.index}
            columns={[
              ["Time", (end) => dateTime(end.at_ms), "nowrap"],
              ["Reason", (end) => <Reason of={end.reason} />],
              ["Address", (end) => <Code of={end.host} />],
              ["Node", (end) => end.node, "number"],
            ]}
            minor={["Node"]}
          />
        </Card>
      )}
    </>
  );
}
