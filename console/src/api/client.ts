// Every request of the console.

import { present } from "../lib/router";
import { persisted, Store } from "../lib/store";
import type { Body, Changed, ChangeParameters, ChangePath, Parameters, Read, ReadPath } from "./types";

/** Longer parameters are sent as a body, where the route takes one. */
const QUERY_LENGTH_MAX = 2_000;
const WITHOUT_BODY: string[] = ["/users", "/acls/check", "/mqtt/routes/test"] satisfies ReadPath[];
/** Longer than a read of records waits, and than a change waits for the quorum. */
const TIMEOUT_MS = 60_000;

/** Only the node's token is kept, never the password, and only for this tab. */
export const session = persisted<Changed<"/login"> | null>("sessionStorage", "session", null);
/** Whether the node has rejected the session. */
export const lapsed = new Store(false);

export class ApiError extends Error {
  /** `status` is 0 if there was no response. */
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

export const isDenial = (error?: Error) => error instanceof ApiError && error.status === 403;

interface Options {
  body?: unknown;
  signal?: AbortSignal;
  authorization?: string;
}

function reasonOf(text: string, status: number): string {
  try {
    const { error } = JSON.parse(text) as { error?: unknown };
    if (typeof error === "string") return error;
  } catch {
    // A starting node and a proxy answer in plain text.
  }
  return text.trim() || `HTTP status ${status}`;
}

async function send<T>(path: string, { body, signal, authorization }: Options): Promise<T> {
  const used = session.value;
  const headers = present({
    Accept: "application/json",
    Authorization: authorization ?? (used && `Session ${used.token}`),
    "Content-Type": body === undefined ? null : "application/json",
  });
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  let response, text;
  try {
    response = await fetch(`api/v1${path}`, {
      method: body === undefined ? "GET" : "POST",
      headers,
      body: JSON.stringify(body),
      // Otherwise a 401 opens the browser's own login dialog.
      credentials: "omit",
      cache: "no-store",
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
    });
    text = await response.text();
  } catch {
    throw new ApiError(0, timeout.aborted ? "The node has not answered in a minute." : "The node does not answer.");
  }
  if (response.ok) return JSON.parse(text) as T;
  if (response.status === 401 && !authorization && session.value === used && !lapsed.value) {
    lapsed.set(true);
    session.set(null);
  }
  throw new ApiError(response.status, reasonOf(text, response.status));
}

export function read<P extends ReadPath>(path: P, parameters: Parameters<P>, signal?: AbortSignal): Promise<Read<P>> {
  const fields = present(parameters ?? {});
  const query = new URLSearchParams(fields).toString();
  if (query.length > QUERY_LENGTH_MAX && !WITHOUT_BODY.includes(path)) return send(path, { body: fields, signal });
  return send(query ? `${path}?${query}` : path, { signal });
}

export function change<P extends ChangePath>(
  path: P,
  body: Body<P>,
  parameters?: ChangeParameters<P>,
): Promise<Changed<P>> {
  const query = new URLSearchParams(present(parameters ?? {})).toString();
  return send(query ? `${path}?${query}` : path, { body });
}

export function basic(user: string, password: string): string {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  return `Basic ${btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))}`;
}

export async function logIn(authorization: string): Promise<void> {
  session.set(await send("/login", { body: {}, authorization }));
  lapsed.set(false);
}

export async function logOut(): Promise<void> {
  // The tab forgets the token even if the node cannot be told.
  const ended = change("/logout", {}).catch(() => undefined);
  session.set(null);
  await ended;
}
