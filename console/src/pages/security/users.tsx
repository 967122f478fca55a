import { change, read } from "../../api/client";
import { usePages } from "../../api/hooks";
import type { Changed } from "../../api/types";
import { mainstem } from "../../lib/commands";
import { link, type Place } from "../../lib/router";
import { Change, type Outcome } from "../../ui/dialog";
import { Check, type Fields, Input, Search } from "../../ui/form";
import { Card, Heading } from "../../ui/layout";
import { Badge, Copyable, Empty, NoMatch, Warnings } from "../../ui/notices";
import { Listing } from "../../ui/table";
import { Text } from "../../ui/text";
import { warned } from "../../ui/warned";
import { ImportUsers, rolesOf } from "./import";

const NewPassword = () => (
  <Input
    label="Password"
    name="password"
    kind="password"
    autocomplete="new-password"
    hint="Leave it empty to have one generated."
  />
);

const LOST_PASSWORD = "A generated password is then lost, and you must set another.";

/** A generated password is shown instead of `text`. */
function outcome(text: string, { name, password }: Changed<"/users/add">, warnings: string[] = []): Outcome {
  const user = (
    <strong>
      <Text of={name} />
    </strong>
  );
  if (password) {
    const show = (
      <>
        <p>This is the password of {user}. It is shown only once.</p>
        <Copyable text={password} />
        <Warnings of={warnings} />
      </>
    );
    return { show, isOnlyCopy: true };
  }

  const done = (
    <>
      {text} {user}.
    </>
  );
  if (warnings.length === 0) return { done };
  return {
    show: (
      <>
        <p>{done}</p>
        <Warnings of={warnings} />
      </>
    ),
  };
}

function add(fields: Fields) {
  const user = { name: fields.text("name"), roles: rolesOf(fields) };
  return warned({ add_user: user }, fields, "Add", async () =>
    outcome("Added the user", await change("/users/add", { ...user, password: fields.optional("password") })),
  );
}

function Edit({ user: { name, roles } }: { user: { name: string; roles: string[] } }) {
  const setRoles = (fields: Fields) => {
    const changed = { name, roles: rolesOf(fields) };
    return warned({ set_roles: changed }, fields, "Save", async () =>
      outcome("Changed the roles of", await change("/users/passwd", { ...changed, keep_password: true })),
    );
  };
  const setPassword = async (fields: Fields) => {
    const changed = await change("/users/passwd", { name, password: fields.optional("password") });
    return outcome("Changed the password of", changed, changed.warnings);
  };
  const user = (
    <strong>
      <Text of={name} />
    </strong>
  );
  return (
    <>
      <Change label="Roles" title="Change roles" submit="Save" kind="small" run={setRoles}>
        <p>These roles replace those of {user}, who loses the rights of any role that you remove.</p>
        <Input label="Roles" name="roles" initial={roles.join(", ")} hint="Separated by commas." />
      </Change>
      <Change
        label="Password"
        title="Change password"
        submit="Change"
        kind="small"
        run={setPassword}
        ifUnknown={LOST_PASSWORD}
      >
        <p>The present password of {user} stops working, and the connections that used it close.</p>
        <NewPassword />
      </Change>
    </>
  );
}

function Remove({ name }: { name: string }) {
  const remove = (fields: Fields) => {
    const removal = { name, keep_retained: fields.isChecked("keep-retained") };
    return warned({ remove_user: removal }, fields, "Remove", async () => {
      await change("/users/remove", removal);
      return outcome("Removed the user", { name });
    });
  };
  return (
    <Change label="Remove" title="Remove user" kind="row" run={remove}>
      <p>
        This removes{" "}
        <strong>
          <Text of={name} />
        </strong>{" "}
        and closes the user's connections.
      </p>
      <p>
        A certificate or token with this name can still log in, and stays bound by the Denies of the user's roles. To
        keep it out, ban the user first.
      </p>
      <p>Subscribers go on getting the user's retained messages, for as long as the user's ACLs allow them.</p>
      <Check label="Keep the retained messages even without those ACLs" name="keep-retained" />
    </Change>
  );
}

function Roles({ roles }: { roles: string[] }) {
  if (roles.length === 0) return <Text of={null} />;
  const rules = (role: string) => link("/acls", { search: `Role:${role}` });
  return (
    <div class="badges">
      {roles.map((role) => (
        <Badge key={role}>
          <a href={rules(role)}>
            <Text of={role} max={30} />
          </a>
        </Badge>
      ))}
    </div>
  );
}

export function Users({ query: { search } }: Place) {
  const users = usePages(search ?? "", async ({ cursor, limit }, signal) => {
    const page = await read("/users", { search, after: cursor, limit }, signal);
    return { items: page.users, next: page.next, unreachable: [] };
  });
  const none = (
    <Empty title="No users yet" command={mainstem("user add alice")}>
      The bootstrap user is in the configuration, and is not listed. Add a user; the command prints a password:
    </Empty>
  );
  return (
    <>
      <Heading title="Users" about="Manage the logins for MQTT, Kafka and this console.">
        <ImportUsers />
        <Change label="Add user" submit="Add" icon="plus" kind="primary" run={add} ifUnknown={LOST_PASSWORD}>
          <Input label="Name" name="name" required />
          <NewPassword />
          <Input label="Roles" name="roles" hint="Separated by commas." />
        </Change>
      </Heading>
      <Card>
        <Listing
          label="Users"
          tools={<Search label="Search users" />}
          of={users}
          id={(user) => user.name}
          empty={search ? <NoMatch hint="Search for any part of a name." /> : none}
          minor={["Credentials"]}
          columns={[
            [
              "Name",
              (user) => (
                <strong>
                  <Text of={user.name} />
                </strong>
              ),
            ],
            ["Roles", (user) => <Roles roles={user.roles} />],
            ["Credentials", (user) => user.credentials.join(", ") || "No password"],
            [
              "Actions",
              (user) => (
                <>
                  <a href={link("/acls", { user: user.name })}>ACLs</a> <Edit user={user} />
                  <Remove name={user.name} />
                </>
              ),
              "action",
            ],
          ]}
        />
      </Card>
    </>
  );
}
