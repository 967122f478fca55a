// The commands that empty pages suggest. Callers quote each word that somebody else chose.

import { session } from "../api/client";
import type { Status } from "../api/types";
import { Store } from "./store";

/** The node that serves the console. */
export const node = new Store<Status | null>(null);

/** Each placeholder, after the option that tells it from a user's own text. */
const PLACEHOLDERS: [RegExp, string][] = [
  [/ --config NODE_CONFIG/, "NODE_CONFIG with the path of a node's mainstem.toml"],
  [/( --cafile |location=)CA_FILE /, "CA_FILE with the path of the cluster's ca.pem"],
  [/( -u |username=)USER /, "USER and PASSWORD with a login"],
];

/** What to fill in before running the command, if anything. */
export function legend(command: string): string | null {
  const used = PLACEHOLDERS.filter(([pattern]) => pattern.test(command));
  return used.length ? `Replace ${used.map(([, meaning]) => meaning).join(", and ")}.` : null;
}

export const quoted = (word: string) => (/^[\w./:-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);

export function mainstem(words: string): string {
  const login = session.value ? " --config NODE_CONFIG" : "";
  return `mainstem ${words} --admin ${location.origin}${login}`;
}

export function mosquitto(program: "pub" | "sub", words: string): string {
  const { mqtt, mqtt_tls: tls } = node.value?.listeners ?? {};
  const port = (tls ?? mqtt ?? "1883").split(":").at(-1) ?? "";
  const host = location.hostname.replace(/[[\]]/g, "");
  const security = `${tls ? " --cafile CA_FILE" : ""}${session.value ? " -u USER -P PASSWORD" : ""}`;
  return `mosquitto_${program} -h ${host} -p ${port}${security} ${words}`;
}

export function kcat(words: string): string {
  const address = node.value?.listeners.kafka_advertised ?? `${location.hostname}:9092`;
  // The status does not name the Kafka listener's protocol, so assume that it has TLS if others have.
  const tls = !!node.value?.listeners.mqtt_tls || location.protocol === "https:";
  const security = [
    ...(tls ? ["security.protocol=SASL_SSL", "ssl.ca.location=CA_FILE"] : ["security.protocol=SASL_PLAINTEXT"]),
    "sasl.mechanism=SCRAM-SHA-256",
    "sasl.username=USER",
    "sasl.password=PASSWORD",
  ];
  const options = session.value ? security.map((one) => ` -X ${one}`).join("") : "";
  return `kcat -b ${address}${options} ${words}`;
}
