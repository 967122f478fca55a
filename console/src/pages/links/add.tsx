import { useState } from "preact/hooks";

import { change, session } from "../../api/client";
import { asError } from "../../api/hooks";
import { go } from "../../lib/router";
import { Change } from "../../ui/dialog";
import { Check, type Fields, Input, Lines } from "../../ui/form";
import { Notice } from "../../ui/notices";
import { warned } from "../../ui/warned";

const CHECK_LABEL = "Try the connection first";

function add(fields: Fields) {
  const options = {
    url: fields.text("url").trim(),
    out: fields.lines("out"),
    in: fields.lines("in"),
    local_prefix: fields.optional("local-prefix"),
    remote_prefix: fields.optional("remote-prefix"),
    as: fields.optional("as"),
    user: fields.optional("user"),
    password_file: fields.optional("password-file"),
    ca: fields.optional("ca"),
    from: fields.isChecked("earliest") ? "earliest" : undefined,
  };
  const request = { name: fields.text("name"), options, check: fields.isChecked("check") };
  return warned({ set_link: options }, fields, "Add", async () => {
    const { name } = await change("/links/add", request).catch((thrown: unknown) => {
      // The node names the flag of the command line, for which the dialog has a checkbox.
      const error = asError(thrown);
      error.message = error.message.replace("--no-check skips this test", `clear "${CHECK_LABEL}" to add it anyway`);
      throw error;
    });
    go("/links/show", { name });
    return { done: "Added the link." };
  });
}

export function AddLink() {
  const [url, setUrl] = useState("");
  const [prefix, setPrefix] = useState("");
  const isKafka = url.startsWith("kafka");
  const hint = isKafka ? "One Kafka topic per line." : "One MQTT filter per line.";
  const reset = () => {
    setUrl("");
    setPrefix("");
  };
  return (
    <Change label="Add link" submit="Add" icon="plus" kind="primary" run={add} onOpen={reset}>
      <Input label="Name" name="name" placeholder="centre" required />
      <Input
        label="Remote URL"
        name="url"
        placeholder="mqtts://centre.example.com"
        hint="It begins with mqtt://, mqtts://, kafka:// or kafkas://."
        onInput={setUrl}
        required
      />
      <div class="fields">
        <Lines label="Send" name="out" rows={2} hint={hint} />
        <Lines label="Receive" name="in" rows={2} hint={hint} />
      </div>
      {session.value && <Input label="Local user" name="as" hint="The ACLs of this user limit the link." required />}
      <details>
        <summary>Login, prefixes and more</summary>
        <div class="form">
          <div class="fields">
            <Input label="Remote user" name="user" />
            <Input label="Password file" name="password-file" />
          </div>
          <Input label="CA file" name="ca" hint="Both files must be in mainstem.link.secrets.dir on every broker." />
          <div class="fields">
            <Input label="Local prefix" name="local-prefix" />
            <Input label="Remote prefix" name="remote-prefix" onInput={setPrefix} />
          </div>
          {!isKafka && prefix !== "" && !prefix.endsWith("/") && (
            <Notice tone="warn">Without a slash at its end, the prefix joins the first level of each topic.</Notice>
          )}
          <Check label="Also send the messages that are already stored" name="earliest" />
          <small>The command mainstem link alter sets all further options.</small>
        </div>
      </details>
      <Check label={CHECK_LABEL} name="check" initial />
    </Change>
  );
}
