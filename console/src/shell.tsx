// The frame around every page: navigation, account and theme.

import type { FunctionComponent } from "preact";
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";

import { logOut, session } from "./api/client";
import { asError, useRead } from "./api/hooks";
import { node } from "./lib/commands";
import { link, place, type Place } from "./lib/router";
import { persisted, useStore } from "./lib/store";
import { BackupsPage } from "./pages/cluster/backups";
import { BrokerConfigs } from "./pages/cluster/configs";
import { Quotas } from "./pages/cluster/quotas";
import { Devices } from "./pages/devices/list";
import { DevicePage } from "./pages/devices/page";
import { GroupPage } from "./pages/groups/group";
import { Groups } from "./pages/groups/list";
import { Links } from "./pages/links/list";
import { LinkPage } from "./pages/links/page";
import { Messages } from "./pages/messages/page";
import { RetainedPage } from "./pages/mqtt/retained";
import { Routes } from "./pages/mqtt/routes";
import { Subscriptions } from "./pages/mqtt/subscriptions";
import { Traces } from "./pages/mqtt/traces";
import { Overview } from "./pages/overview/page";
import { useSampling } from "./pages/overview/traffic";
import { Acls } from "./pages/security/acls";
import { Bans } from "./pages/security/bans";
import { Denials } from "./pages/security/denials";
import { Users } from "./pages/security/users";
import { Topics } from "./pages/topics/list";
import { TopicPage } from "./pages/topics/topic";
import { focusHeading } from "./ui/dialog";
import { Choice } from "./ui/form";
import { Icon, type IconName } from "./ui/icon";
import { Heading } from "./ui/layout";
import { Badge, Empty, Failure } from "./ui/notices";
import { Text } from "./ui/text";

export const theme = persisted<"auto" | "light" | "dark">("localStorage", "theme", "auto");

type Page = FunctionComponent<Place>;
/** `Item` is the page at `path/show`. */
type Entry = [path: string, name: string, icon: IconName, List: Page, Item?: Page];

const SECURITY: Entry[] = [
  ["/users", "Users", "users", Users],
  ["/acls", "ACLs", "acls", Acls],
  ["/denials", "Denials", "denials", Denials],
  ["/bans", "Bans", "bans", Bans],
];

const SECTIONS: [string, Entry[]][] = [
  [
    "",
    [
      ["/", "Overview", "overview", Overview],
      ["/devices", "Devices", "devices", Devices, DevicePage],
      ["/messages", "Messages", "messages", Messages],
    ],
  ],
  [
    "Kafka",
    [
      ["/topics", "Topics", "topics", Topics, TopicPage],
      ["/groups", "Consumer groups", "groups", Groups, GroupPage],
    ],
  ],
  [
    "MQTT",
    [
      ["/subscriptions", "Subscriptions", "subscriptions", Subscriptions],
      ["/retained", "Retained", "retained", RetainedPage],
      ["/routes", "Routes", "routes", Routes],
      ["/traces", "Traces", "traces", Traces],
    ],
  ],
  ["Security", SECURITY],
  [
    "Cluster",
    [
      ["/links", "Links", "links", Links, LinkPage],
      ["/backups", "Backups", "backups", BackupsPage],
      ["/configs", "Broker configs", "configs", BrokerConfigs],
      ["/quotas", "Quotas", "quotas", Quotas],
    ],
  ],
];

function Content({ at, entry, isSecured }: { at: Place; entry?: Entry; isSecured: boolean }) {
  const [thrown] = useErrorBoundary() as [unknown, unknown];
  // The commands of empty pages name its listeners.
  useStore(node);
  const Shown = entry?.[at.path === entry[0] ? 3 : 4];
  if (thrown)
    return (
      <>
        <Heading title="This page has failed" />
        <Failure error={asError(thrown)} />
      </>
    );
  if (!entry || !Shown)
    return (
      <>
        <Heading title="No such page" />
        <p>
          <a href={link("/")}>Go to the overview</a>
        </p>
      </>
    );
  if (isSecured || !SECURITY.includes(entry)) return <Shown {...at} />;
  return (
    <>
      <Heading title={entry[1]} />
      <div class="card">
        <Empty title="Security is off" command="mainstem init node && mainstem serve --config node/mainstem.toml">
          Anybody who reaches this node may do anything. For users and ACLs, start a node with TLS and login:
        </Empty>
      </div>
    </>
  );
}

function Account({ isSecured }: { isSecured: boolean }) {
  const login = useStore(session);
  const scheme = useStore(theme);
  const status = useStore(node);
  return (
    <div class="account">
      {login ? (
        <div class="who">
          <span>
            <Text of={login.principal.replace(/^User:/, "")} max={40} /> {!login.may_alter && <Badge>Read-only</Badge>}
          </span>
          <button type="button" class="small" onClick={() => void logOut()}>
            Log out
          </button>
        </div>
      ) : (
        <div>
          <Badge tone="warn">{isSecured ? "No login required" : "Security is off"}</Badge>
        </div>
      )}
      <Choice
        label="Theme"
        value={scheme}
        options={[
          ["auto", "Auto"],
          ["light", "Light"],
          ["dark", "Dark"],
        ]}
        onChange={(it) => theme.set(it)}
      />
      {status && (
        <p>
          Node {status.node_id} · version {status.version}
        </p>
      )}
    </div>
  );
}

export function Shell({ isSecured }: { isSecured: boolean }) {
  const at = useStore(place);
  const [isMenuOpen, setMenuOpen] = useState(false);
  const status = useRead("/status", undefined, 30_000).data;
  const entry = SECTIONS.flatMap(([, entries]) => entries).find(([path]) => [path, `${path}/show`].includes(at.path));
  const title = entry?.[1] ?? "No such page";
  const identity = JSON.stringify([at.path, at.path.endsWith("/show") && (at.query.name ?? at.query.id)]);
  const first = useRef<string | null>(identity);
  useEffect(() => node.set(status ?? null), [status]);
  useSampling();
  useLayoutEffect(() => {
    document.title = `${title} · Mainstem`;
    // As after loading a page, a screen reader begins at the top.
    if (first.current === identity) return;
    first.current = null;
    focusHeading();
    scrollTo(0, 0);
  }, [identity, title]);
  useLayoutEffect(() => setMenuOpen(false), [at]);
  return (
    <div class="shell">
      <button type="button" class="skip" onClick={focusHeading}>
        Skip to content
      </button>
      <header class={isMenuOpen ? "side open" : "side"}>
        <div class="brand">
          <a href={link("/")}>
            <img src="console/icon.svg" alt="" width={26} height={26} />
            Mainstem
          </a>
          <button type="button" aria-expanded={isMenuOpen} onClick={() => setMenuOpen(!isMenuOpen)}>
            <Icon name="menu" />
            Menu
          </button>
        </div>
        <nav aria-label="Pages">
          {SECTIONS.map(([section, entries]) => (
            <div key={section}>
              {section && <p>{section}</p>}
              {entries.map((one) => (
                <a key={one[0]} href={link(one[0])} aria-current={one === entry && "page"}>
                  <Icon name={one[2]} />
                  {one[1]}
                </a>
              ))}
            </div>
          ))}
        </nav>
        <Account isSecured={isSecured} />
      </header>
      <main>
        <Content key={identity} at={at} entry={entry} isSecured={isSecured} />
      </main>
    </div>
  );
}
