// The content of a message, for records and retained messages alike.

import { useMemo, useState } from "preact/hooks";

import type { Binary, LogRecord, Message } from "../api/types";
import { bytesOf, decode, download, hexDump, isText } from "../lib/bytes";
import { count, duration, size } from "../lib/format";
import { DEPTH_MAX, indent, isIndentable, isJson, LINES_MAX } from "../lib/json";
import { Choice, useAction } from "./form";
import { Facts, type Pair } from "./layout";
import { Failure } from "./notices";
import { Bytes, Code, escaped } from "./text";

/** More is slow to lay out, and nobody reads it in a panel. */
export const SHOWN_BYTES_MAX = 64 * 1024;
const SHOWN_PAIRS_MAX = 100;

type Format = "text" | "json" | "hex";

export const ENCODINGS = {
  cbor: "CBOR",
  msgpack: "MessagePack",
  protobuf: "Protobuf",
  protobuf_numbers: "Protobuf?",
  avro: "Avro",
  sparkplug: "Sparkplug B",
  framed_json: "JSON",
};

type Decoded = LogRecord["decoded"] | null;

export const isGuess = (decoded: Decoded) => decoded?.encoding === "protobuf_numbers";

/** Precedes whatever comes from Protobuf without a schema. */
export function GuessMark() {
  return (
    <span class="faint" title="No schema fits, so this is a guess.">
      {ENCODINGS.protobuf_numbers}{" "}
    </span>
  );
}

interface PayloadLineProps {
  content: Parameters<typeof Bytes>[0]["of"];
  decoded: Decoded;
  max?: number;
}

/** A payload on one line, as JSON if the node has decoded it. */
export function PayloadLine({ content, decoded, max }: PayloadLineProps) {
  return (
    <>
      {isGuess(decoded) && <GuessMark />}
      <Bytes of={decoded?.json ?? content} max={max} />
    </>
  );
}

interface PayloadProps {
  content: Binary;
  /** The size of the whole, if `content` may be only its start. */
  bytes?: number;
  /** A binary payload as JSON, which takes the place of its JSON view. */
  decoded?: LogRecord["decoded"];
  file: string;
  whole: () => Promise<Binary>;
}

function formatted(format: Format, bytes: Uint8Array, text: string) {
  if (format === "hex") return hexDump(bytes);
  if (format === "text") return escaped(text, true);
  return indent(text).map((token) =>
    token.kind ? <span class={`json-${token.kind}`}>{escaped(token.text)}</span> : token.text,
  );
}

export function Payload({ content, bytes: wholeBytes, decoded, file, whole }: PayloadProps) {
  const [chosen, setChosen] = useState<Format>();
  const action = useAction();
  const { format, formats, body, total, shown, isUnformatted } = useMemo(() => {
    const all = bytesOf(content);
    const [bytes, total] = [all.subarray(0, SHOWN_BYTES_MAX), wholeBytes ?? all.length];
    const text = decode(bytes, bytes.length < total);
    const converted = decoded && !decoded.json.truncated ? decode(bytesOf(decoded.json), false) : undefined;
    const isValid = converted !== undefined || (bytes.length === total && isText(text) && isJson(text));
    const hasJson = isValid && isIndentable(converted ?? text);
    const formats: [Format, string][] = [
      ["text", "Text"],
      ["json", decoded && converted !== undefined ? ENCODINGS[decoded.encoding] : "JSON"],
      ["hex", "Hex"],
    ];
    const best = hasJson ? "json" : isText(text) ? "text" : "hex";
    const format = chosen && (chosen !== "json" || hasJson) ? chosen : best;
    const offered = formats.filter(([one]) => one !== "json" || hasJson);
    return {
      format,
      formats: offered,
      body: formatted(format, bytes, format === "json" ? (converted ?? text) : text),
      total,
      shown: bytes.length,
      isUnformatted: isValid && !hasJson,
    };
  }, [content, wholeBytes, decoded, chosen]);
  const save = () => action.run(async () => download(file, await whole()));
  return (
    <section class="part" aria-label="Payload">
      <div class="part-head">
        <h3>
          Payload <span class="faint">{size(total)}</span>
        </h3>
        <Choice label="Format" value={format} options={formats} onChange={setChosen} />
      </div>
      <pre class={`payload ${format}`} tabIndex={0}>
        {total ? body : <span class="faint">(empty)</span>}
      </pre>
      <p class="part-foot">
        <span>
          {shown < total && `Cut: the first ${size(shown)} of ${size(total)}.`}
          {format === "json" && isGuess(decoded) && "No schema fits, so this is a guess. Hex shows the bytes."}
          {isUnformatted && `Not formatted: this JSON has over ${DEPTH_MAX} levels or ${count(LINES_MAX)} lines.`}
        </span>
        <button type="button" class="link" onClick={save}>
          Download
        </button>
      </p>
      <Failure error={action.error} />
    </section>
  );
}

/** Headers or user properties. `total` counts those that the node has left out too. */
export function NamedValues<T>({
  title,
  of,
  total,
  pair,
}: {
  title: string;
  of: T[];
  total: number;
  pair: (item: T) => Pair;
}) {
  if (total === 0) return null;
  const shown = of.slice(0, SHOWN_PAIRS_MAX);
  return (
    <div class="named">
      <p>
        {title}
        {shown.length < total && `: the first ${shown.length} of ${total}`}
      </p>
      <Facts of={shown.map(pair)} />
    </div>
  );
}

export function MqttFacts({ of: { topic, qos, retain, properties } }: { of: Omit<Message, "payload"> }) {
  const { content_type, response_topic, correlation_data, expiry_seconds, payload_format, user_properties } =
    properties;
  return (
    <>
      <Facts
        of={[
          ["Topic", <Code of={topic} max={1_000} />],
          ["QoS", retain ? `${qos}, retained` : qos],
          content_type !== null && ["Content type", <Code of={content_type} />],
          response_topic !== null && ["Response topic", <Code of={response_topic} max={300} />],
          correlation_data && ["Correlation data", <Bytes of={correlation_data} />],
          expiry_seconds !== null && ["Expiry", duration(expiry_seconds)],
          payload_format === 1 && ["Payload format", "UTF-8"],
        ]}
      />
      <NamedValues
        title="User properties"
        of={user_properties}
        total={user_properties.length}
        pair={([name, value]) => [<Code of={name} />, <Code of={value} max={300} />]}
      />
    </>
  );
}
