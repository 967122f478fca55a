// Every request of the console.

import { parse } from "../lib/json";
import { present } from "../lib/router";
import { persisted, Store } from "../lib/store";
import type { Body, Changed, ChangeParameters, ChangePath, Parameters, Read, ReadPath } from "./types";

/** Longer parameters are sent as a body, where the route takes one. */
const QUERY_LENGTH_MAX = 2_000;
const WITHOUT_BODY: string[] = ["/users", "/acls/check", "/mqtt/routes/test"] satisfies ReadPath[];
/** Longer than a read of records waits, and than a change waits for the quorum. */
const TIMEOUT_MS = 60_000;
const LOGOUT_TIMEOUT_MS = 10_000;
/** The POSTs that change nothing. */
const TRIALS: string[] = ["/schemas/check", "/users/import/plan", "/warnings"] satisfies ChangePath[];
/** The node's words for a failure before the change began. */
const UNCHANGED = /^starting: |no \w+ was (changed|deleted)$/;

/** Only the node's token is kept, never the password, and only for this tab. */
export const session = persisted<Changed<"/login"> | null>("sessionStorage", "session", null);
/** Whether the node has rejected the session. */
export const lapsed = new Store(false);
/** The session that the tab has left, and that the node could not be told to end. */
export const unended = new Store<Changed<"/login"> | null>(null);

export class ApiError extends Error {
  /** `status` is 0 if there was no response. */
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

/** A change has failed in a way that leaves open whether the node has made it. */
export class UnknownOutcome extends ApiError {}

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
  if (response.ok) return parse(text) as T;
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

function isInDoubt({ status, message }: ApiError): boolean {
  return status === 0 || (status >= 500 && !UNCHANGED.test(message));
}

export async function change<P extends ChangePath>(
  path: P,
  body: Body<P>,
  parameters?: ChangeParameters<P>,
): Promise<Changed<P>> {
  const query = new URLSearchParams(present(parameters ?? {})).toString();
  const isTrial = TRIALS.includes(path) || (body as { dry_run?: boolean }).dry_run === true;
  try {
    return await send<Changed<P>>(query ? `${path}?${query}` : path, { body });
  } catch (error) {
    if (error instanceof ApiError && !isTrial && isInDoubt(error))
      throw new UnknownOutcome(error.status, error.message);
    throw error;
  }
}

export function basic(user: string, password: string): string {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  return `Basic ${btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))}`;
}

export async function logIn(authorization: string): Promise<void> {
  session.set(await send("/login", { body: {}, authorization }));
  lapsed.set(false);
}

/** Ends `login` at the node, or else records that it is still valid there. */
export async function endSession(login: Changed<"/login">): Promise<void> {
  const signal = AbortSignal.timeout(LOGOUT_TIMEOUT_MS);
  try {
    await send("/logout", { body: {}, authorization: `Session ${login.token}`, signal });
    unended.set(null);
  } catch (error) {
    const hasEnded = error instanceof ApiError && error.status === 401;
    unended.set(hasEnded ? null : login);
  }
}

export async function logOut(): Promise<void> {
  const login = session.value;
  // The tab's storage forgets the token even if the node cannot be told.
  session.set(null);
  if (login) await endSession(login);
}
