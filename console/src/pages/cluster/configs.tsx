import { change } from "../../api/client";
import { useRead } from "../../api/hooks";
import { amend, type Place } from "../../lib/router";
import { ConfigTable } from "../../ui/configs";
import { Search, Select } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Failure, Loading } from "../../ui/notices";

export function BrokerConfigs({ query }: Place) {
  const node = query.node ? Number(query.node) : undefined;
  const { data: configs, error, isLoading } = useRead("/cluster/configs", { node });
  const nodes = useRead("/cluster/nodes", undefined).data ?? [];
  const choices = nodes
    .filter((it) => it.broker || it.gateway)
    .map((it): [string, string] => [String(it.node), `Node ${it.node}`]);
  const tools = (
    <>
      <Search label="Search configs" />
      <Select
        key={node}
        label="Applies to"
        name="node"
        initial={query.node}
        options={[["", "All nodes"], ...choices]}
        onChange={(value) => amend({ node: value || undefined })}
      />
    </>
  );
  return (
    <>
      <Heading
        title="Broker configs"
        about="Change the defaults of topics and the limits of brokers, without a restart."
      />
      <Card tools={tools}>
        {!isLoading && <Failure error={error} isStale={!!configs} />}
        {isLoading && <Loading />}
        {!isLoading && configs && (
          <ConfigTable
            configs={configs}
            search={query.search}
            own={node === undefined ? "cluster" : "broker"}
            alter={(edit) => change("/cluster/configs/alter", { ...edit, node })}
          />
        )}
      </Card>
    </>
  );
}
