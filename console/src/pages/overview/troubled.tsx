// The numbers of troubled devices, each of which leads to the list with the explanations.

import { plural } from "../../lib/format";
import { Icon } from "../../ui/icon";
import { Card } from "../../ui/layout";
import { StateBadge, troubleLink, type TroubleSummary } from "../devices/trouble";

export function TroubleCounts({ of: summary }: { of?: TroubleSummary }) {
  const counts = summary?.counts.filter(({ devices }) => devices > 0) ?? [];
  if (counts.length === 0) return null;
  return (
    <Card title="Devices in trouble">
      <ul class="entries" aria-label="Devices in trouble">
        {counts.map(({ state, devices, complete }) => (
          <li key={state}>
            <a href={troubleLink(state)}>
              <span class="text">
                {!complete && "At least "}
                {plural(devices, "device")}
              </span>
              <StateBadge of={state} />
              <Icon name="chevron" />
            </a>
          </li>
        ))}
      </ul>
    </Card>
  );
}
