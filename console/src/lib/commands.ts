// The commands that empty pages suggest. Callers pass only words that need no quoting.

import { session } from "../api/client";
import type { Status } from "../api/types";
import { Store } from "./store";

/** The node that serves the console. */
export const node = new Store<Status | null>(null);

export function mainstem(words: string): string {
  const login = session.value ? " --config mainstem.toml" : "";
  return `mainstem ${words} --admin ${location.origin}${login}`;
}

export function mosquitto(program: "pub" | "sub", words: string): string {
  const { mqtt, mqtt_tls: tls } = node.value?.listeners ?? {};
  const port = (tls ?? mqtt ?? "1883").split(":").at(-1) ?? "";
  const host = location.hostname.replace(/[[\]]/g, "");
  const security = `${tls ? " --cafile ca.pem" : ""}${session.value ? " -u USER -P PASSWORD" : ""}`;
  return `mosquitto_${program} -h ${host} -p ${port}${security} ${words}`;
}

export function kcat(words: string): string {
  const address = node.value?.listeners.kafka_advertised ?? `${location.hostname}:9092`;
  return `kcat -b ${address}${session.value ? " -F client.properties" : ""} ${words}`;
}
