import { session } from "../../api/client";
import { useRead } from "../../api/hooks";
import { link } from "../../lib/router";
import { BehindBy } from "../../ui/lag";
import { Card } from "../../ui/layout";
import { Empty, Failure, Loading } from "../../ui/notices";
import { Text } from "../../ui/text";
import { Lag } from "../groups/list";

const SHOWN_MAX = 5;
/** Each request reads the lag of every group. */
const REFRESH_MS = 15_000;

export function LaggingGroups() {
  const { data, error } = useRead("/groups/lagging", { limit: SHOWN_MAX }, REFRESH_MS);
  const none = session.value ? "No groups that you may describe" : "No consumer groups yet";
  return (
    <Card title="Groups with most lag" tools={<a href={link("/groups")}>All groups</a>}>
      <Failure error={error} isStale={!!data} />
      {!data && !error && <Loading />}
      {data?.complete && data.items.length === 0 && <Empty title={data.groups > 0 ? "No group lags" : none} />}
      <ul class="entries" aria-label="Groups with most lag">
        {data?.items.map((group) => (
          <li key={`${group.node}/${group.id}`}>
            <a href={link("/groups/show", { id: group.id })}>
              <span>
                <Text of={group.id} max={80} />{" "}
                {!!group.lag_time?.seconds && (
                  <small class="faint">
                    behind by <BehindBy of={group.lag_time} />
                  </small>
                )}
              </span>
              <Lag lag={group.lag} isPartial={!!group.uncommitted_partitions} among={data.items} />
            </a>
          </li>
        ))}
      </ul>
      {data && !data.complete && <p class="pager">Not every group was compared, so another may have more lag.</p>}
    </Card>
  );
}
