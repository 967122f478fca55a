// Types from admin/api/openapi.yaml. `scripts/console check` generates ./schema.

import type { paths } from "./schema";

type Json<T> = T extends { content: { "application/json": infer Body } } ? Body : never;
type Success<Operation> = Operation extends { responses: { 200: infer Response } } ? Json<Response> : never;
type Having<Method extends string> = {
  [Path in keyof paths]: paths[Path] extends Record<Method, object> ? Path : never;
}[keyof paths];

export type ReadPath = Having<"get">;
export type ChangePath = Exclude<Having<"post">, ReadPath>;
export type Parameters<P extends ReadPath> = paths[P]["get"]["parameters"]["query"];
export type Read<P extends ReadPath> = Success<paths[P]["get"]>;
export type Body<P extends ChangePath> = Json<paths[P]["post"]["requestBody"]>;
export type ChangeParameters<P extends ChangePath> = paths[P]["post"]["parameters"]["query"];
export type Changed<P extends ChangePath> = Success<paths[P]["post"]>;
export type Item<P extends ReadPath> = Read<P> extends { items: (infer T)[] } ? T : never;

export type Status = Read<"/status">;
export type Cluster = Read<"/cluster/status">;
export type ClusterNode = Read<"/cluster/nodes">[number];
export type NodeTraffic = Item<"/traffic">;
export type Unreachable = Read<"/traffic">["unreachable"][number];
export type Topic = Item<"/topics">;
export type Segment = Item<"/topics/segments">;
export type RecordPage = Read<"/records">;
export type LogRecord = Item<"/records">;
export type SummaryPage = Read<"/records/summary">;
export type Summary = Item<"/records/summary">;
export type Group = Item<"/groups">;
export type Session = Item<"/mqtt/sessions">;
export type Link = Read<"/links">[number];
export type Site = Read<"/links/sites">["sites"][number];
export type Retained = Item<"/mqtt/retained">;
export type Message = Read<"/mqtt/retained/show">;
export type Binary = Message["payload"];
export type Rule = Item<"/acls/page">;
export type Denial = Item<"/denials">;
