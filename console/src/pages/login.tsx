import { useLayoutEffect, useState } from "preact/hooks";

import { basic, endSession, logIn, unended } from "../api/client";
import { dateTime } from "../lib/format";
import { useStore } from "../lib/store";
import { Choice, type Fields, Input, onFields, useAction } from "../ui/form";
import { Failure, Notice } from "../ui/notices";

function Unended() {
  const login = useStore(unended);
  const action = useAction();
  if (!login) return null;
  return (
    <Notice tone="bad">
      The node has not confirmed the logout, so your session may stay valid there until {dateTime(login.expires_at_ms)}.{" "}
      <button
        type="button"
        class="small"
        aria-disabled={action.isBusy}
        onClick={() => action.run(() => endSession(login))}
      >
        Try again
      </button>
    </Notice>
  );
}

export function Login({ hasLapsed }: { hasLapsed: boolean }) {
  const [method, setMethod] = useState<"password" | "token">("password");
  const action = useAction();
  useLayoutEffect(() => {
    document.title = "Log in · Mainstem";
    document.querySelector<HTMLElement>(".field input")?.focus();
  }, []);
  const send = async (fields: Fields) => {
    const token = fields.text("token").trim();
    if (/[^!-~]/.test(token)) throw new Error("A token has only ASCII characters and no spaces.");
    await logIn(method === "token" ? `Bearer ${token}` : basic(fields.text("user"), fields.text("password")));
  };
  return (
    <main class="alone">
      <img src="console/icon.svg" alt="" width={44} height={44} />
      <h1>Log in to Mainstem</h1>
      <form class="card form" onSubmit={onFields((fields) => action.run(() => send(fields)))}>
        {hasLapsed && !action.error && <Notice tone="warn">Your session has ended. Log in to go on.</Notice>}
        <Unended />
        <Choice
          label="Method"
          value={method}
          options={[
            ["password", "Password"],
            ["token", "Token"],
          ]}
          onChange={setMethod}
        />
        {method === "password" ? (
          <>
            <Input label="User" name="user" autocomplete="username" required />
            <Input label="Password" name="password" kind="password" autocomplete="current-password" required />
          </>
        ) : (
          <Input key="token" label="JSON Web Token" name="token" kind="password" required />
        )}
        <Failure error={action.error} />
        <button class="primary" aria-disabled={action.isBusy}>
          Log in
        </button>
      </form>
      <p>
        You need Describe on Cluster. After <code>mainstem init</code> the user is <code>admin</code>, with the password
        in <code>admin.password</code>.
      </p>
    </main>
  );
}
