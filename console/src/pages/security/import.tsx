// Imports users from a spreadsheet. The generated passwords are saved before the first user is stored.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { revision } from "../../api/hooks";
import type { Changed } from "../../api/types";
import { guarded, saveCsv, unguardedCsv } from "../../lib/csv";
import { count, plural, size } from "../../lib/format";
import { useLeaving } from "../../lib/leaving";
import { Dialog, useLock } from "../../ui/dialog";
import { Check, type Fields, Input, onFields, useAction } from "../../ui/form";
import { Failure, Notice, toast, Warnings } from "../../ui/notices";
import { Text } from "../../ui/text";

const FILE_BYTES_MAX = 32 << 20;
const BATCH_USERS = 250;

type Plan = Changed<"/users/import/plan">;
type Stored = Changed<"/users/import/apply">;

export const rolesOf = (fields: Fields) =>
  fields
    .text("roles")
    .split(",")
    .map((role) => role.trim())
    .filter(Boolean);

function base64Of(file: File): Promise<string> {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve((reader.result as string).split(",")[1] ?? "");
    reader.onerror = () => reject(new Error("The file cannot be read. If it has changed, choose it again."));
    reader.readAsDataURL(file);
  });
}

/** A phone number is no formula, and has to stay the name that logs in. */
const writtenName = (name: string) => (/^\+\d+$/.test(name) ? name : guarded(name));

function GuardedNames({ of: users }: { of: Plan["users"] }) {
  const names = users.map((user) => user.name).filter((name) => writtenName(name) !== name);
  if (names.length === 0) return null;
  return (
    <Notice tone="warn">
      So that a spreadsheet runs no formula, the file has these names behind an apostrophe or in base64, but they log in
      as shown here: <Text of={names.join(", ")} max={600} />
    </Notice>
  );
}

function savePasswords(generated: Plan["users"]) {
  const rows = generated.map((user) => [writtenName(user.name), guarded(user.password ?? "")]);
  // The time in the name keeps a later import from replacing this file.
  const time = new Date().toISOString().slice(0, 19).replaceAll(":", "");
  saveCsv(`passwords-${time}.csv`, unguardedCsv([["name", "password"], ...rows]));
}

function ChooseFile({ onPlan }: { onPlan: (plan: Plan) => void }) {
  const action = useAction();
  const [badRows, setBadRows] = useState<Plan["bad_rows"]>([]);
  const check = async (fields: Fields) => {
    setBadRows([]);
    const file = fields.file("file");
    if (!file || file.size > FILE_BYTES_MAX) throw new Error(`Choose a file of at most ${size(FILE_BYTES_MAX)}.`);
    const plan = await change("/users/import/plan", { file: { base64: await base64Of(file) }, roles: rolesOf(fields) });
    if (plan.bad_rows.length > 0) setBadRows(plan.bad_rows);
    else onPlan(plan);
  };
  return (
    <form class="form" onSubmit={onFields((fields) => action.run(() => check(fields)))}>
      <p>
        The file needs the header <code>name</code>, and may also have <code>password</code> and <code>roles</code>. A
        new user without a password gets a generated one. For an existing user, an empty cell changes nothing.
      </p>
      <Input label="CSV file" name="file" kind="file" required />
      <Input label="Roles" name="roles" hint="For new users whose row names none. Separated by commas." />
      {badRows.length > 0 && (
        <Notice tone="bad">
          <strong>Nothing was imported.</strong>
          {badRows.map(({ line, error }) => (
            <div key={line}>
              Line {line}: <Text of={error} max={300} />
            </div>
          ))}
        </Notice>
      )}
      <Failure error={action.error} />
      <div class="actions">
        <button class="primary" aria-disabled={action.isBusy}>
          Check file
        </button>
      </div>
    </form>
  );
}

function Outcome({ batches }: { batches: Stored[] }) {
  const sum = (key: "added" | "changed" | "unchanged") => batches.reduce((total, batch) => total + batch[key], 0);
  const replaced = batches.flatMap((batch) => batch.new_passwords);
  const conflicts = batches.flatMap((batch) => batch.conflicts);
  return (
    <>
      <p role="status">
        Added {plural(sum("added"), "user")}, changed {count(sum("changed"))}, and left {count(sum("unchanged"))}{" "}
        unchanged.
      </p>
      {replaced.length > 0 && (
        <Notice tone="warn">
          Replaced the password of {plural(replaced.length, "user")}: <Text of={replaced.join(", ")} max={2_000} />
        </Notice>
      )}
      {conflicts.length > 0 && (
        <Notice tone="bad">
          Someone else has changed {plural(conflicts.length, "user")} meanwhile, whose rows and generated passwords do
          not apply: <Text of={conflicts.join(", ")} max={2_000} />
        </Notice>
      )}
    </>
  );
}

function Apply({ plan: { users, warnings }, close }: { plan: Plan; close: () => void }) {
  const action = useAction();
  const signal = useLeaving(false);
  useLock(!!action.isBusy);
  const [batches, setBatches] = useState<Stored[]>();
  const [isDownloaded, setDownloaded] = useState(false);
  const [isSaved, setSaved] = useState(false);
  const generated = users.filter((user) => user.generated);
  const mustSave = generated.length > 0 && !isSaved;
  const added = users.filter((user) => user.new).length;
  const sent = (batches?.length ?? 0) * BATCH_USERS;
  const save = () => {
    savePasswords(generated);
    setDownloaded(true);
  };
  const apply = async () => {
    setBatches(batches ?? []);
    for (let at = sent; at < users.length; at += BATCH_USERS) {
      if (signal.aborted) {
        toast.set(`The import stopped after ${count(at)} of ${plural(users.length, "user")}.`);
        break;
      }
      const stored = await change("/users/import/apply", { users: users.slice(at, at + BATCH_USERS) });
      setBatches((earlier = []) => [...earlier, stored]);
    }
    revision.set(revision.value + 1);
  };
  return (
    <div class="form">
      <p>
        The file has {plural(added, "new user")} and {plural(users.length - added, "existing user")}.
      </p>
      <Warnings of={warnings} />
      {generated.length > 0 && (
        <>
          <p>
            Save the {plural(generated.length, "generated password")} first. Once this dialog is closed, your file is
            the only copy.
          </p>
          <GuardedNames of={generated} />
          <button type="button" onClick={save}>
            Save passwords
          </button>
          {isDownloaded && !batches && <Check label="I have the file of passwords" name="saved" onChange={setSaved} />}
        </>
      )}
      {batches && <progress aria-label="Progress" value={sent} max={users.length} />}
      {batches && !action.error && <Outcome batches={batches} />}
      <Failure error={action.error} />
      {action.error && <p>The import is incomplete. Continue finishes it with the same passwords.</p>}
      <div class="actions">
        {sent >= users.length ? (
          <button type="button" class="primary" onClick={close}>
            Done
          </button>
        ) : (
          <button
            type="button"
            class="primary"
            disabled={mustSave}
            aria-disabled={mustSave || action.isBusy}
            onClick={() => action.run(apply)}
          >
            {action.error ? "Continue" : "Import"}
          </button>
        )}
      </div>
    </div>
  );
}

export function ImportUsers() {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  return (
    <>
      <button type="button" aria-haspopup="dialog" onClick={() => setOpen(true)}>
        Import
      </button>
      {isOpen && (
        <Dialog title="Import users" onClose={close}>
          <Steps close={close} />
        </Dialog>
      )}
    </>
  );
}

function Steps({ close }: { close: () => void }) {
  const [plan, setPlan] = useState<Plan>();
  return plan ? <Apply plan={plan} close={close} /> : <ChooseFile onPlan={setPlan} />;
}
