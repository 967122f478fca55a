import type { ComponentChildren } from "preact";
import { useRef } from "preact/hooks";

import type { Paged } from "../api/hooks";
import { count } from "../lib/format";
import { scoped, useParameter } from "../lib/router";
import { ARRANGED_MAX, useArranged } from "./arrange";
import { Search } from "./form";
import { Empty, Failure, Loading, Missing, NoMatch } from "./notices";
import { SortHeader, type Sorting, useSorting } from "./sort";

/** A list of no more rows is taken in at a glance, and gets no filter. */
const GLANCE_ROWS = 10;

export type Column<T> = [name: string, cell: (item: T) => ComponentChildren, kind?: "number" | "action" | "nowrap"];

interface TableProps<T> {
  label: string;
  columns: Column<T>[];
  /** Keeps a row's elements, and so the focus, while the list is refreshed. */
  id: (item: T) => string | number;
  /** The names of the columns that a narrow window omits. */
  minor?: string[];
}

/** In a narrow window each row becomes a block, and `data-label` names its cells. */
export function Table<T>({
  label,
  columns,
  id,
  minor,
  items,
  sorting,
}: TableProps<T> & { items: T[]; sorting?: Sorting }) {
  return (
    <table aria-label={label}>
      <thead>
        <tr>
          {columns.map(([name, , kind]) =>
            sorting && kind !== "action" ? (
              <SortHeader key={name} {...sorting} column={name} kind={kind}>
                {name}
              </SortHeader>
            ) : (
              <th key={name} scope="col" class={kind}>
                <span>{name}</span>
              </th>
            ),
          )}
        </tr>
      </thead>
      <tbody>
        {items.map((item) => (
          <tr key={id(item)}>
            {columns.map(([name, cell, kind]) => (
              <td key={name} class={kind} data-label={name} data-minor={minor?.includes(name) || undefined}>
                <div>{cell(item)}</div>
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

interface PagesProps<T> {
  of: Paged<T>;
  empty: ComponentChildren;
  children: (items: T[]) => ComponentChildren;
}

/** A page of items with everything that can be the matter with it, and the way to the others. */
export function Pages<T>({ of: paged, empty, children }: PagesProps<T>) {
  const { data, error, previous, next, number } = paged;
  const nothing = next ? (
    <Empty title="Nothing found so far">Next searches on.</Empty>
  ) : previous ? (
    <Empty title="No more" />
  ) : (
    empty
  );
  const element = useRef<HTMLDivElement>(null);
  // After a click the new page is read from its top. With the keyboard, the focused button stays in view.
  const turn = (to?: () => void) => (event: MouseEvent) => {
    to?.();
    if (to && event.detail > 0 && element.current && element.current.getBoundingClientRect().top < 0)
      element.current.scrollIntoView();
  };
  return (
    <div ref={element} aria-busy={paged.isLoading}>
      <Failure error={error} isStale={!!data} />
      <Missing nodes={data?.unreachable} />
      {data?.items.length ? children(data.items) : !error && (data && !paged.isLoading ? nothing : <Loading />)}
      {(previous ?? next ?? data?.next) && (
        <div class="pager">
          <span role="status">Page {number}</span>
          {/* Not `disabled`, which would drop the focus on the last page. */}
          <button type="button" class="small" aria-disabled={!previous} onClick={turn(previous)}>
            Previous
          </button>
          <button type="button" class="small" aria-disabled={!next} onClick={turn(next)}>
            Next
          </button>
        </div>
      )}
    </div>
  );
}

interface ListingProps<T> extends TableProps<T> {
  of: Paged<T>;
  empty: ComponentChildren;
  /** The controls that search at the node. They share one row with the filter. */
  tools?: ComponentChildren;
  /** Whether a search at the node finds any part of a name, which makes a second search box needless. */
  isSearched?: boolean;
}

export function Listing<T>({ of, empty, tools, isSearched, ...table }: ListingProps<T>) {
  const { order, onOrder } = useSorting(of.name);
  const filterName = scoped(of.name, "rows");
  const filter = useParameter(filterName) ?? "";
  const { paged, isPartial } = useArranged(of, table.columns, order, filter);
  const isLong = isPartial || of.number > 1 || (of.data?.items.length ?? 0) > GLANCE_ROWS;
  const hasFilter = filter !== "" || (isLong && !isSearched);
  return (
    <>
      {(!!tools || hasFilter || isPartial) && (
        <div class="card-head filters">
          {tools}
          {hasFilter && <Search label="Filter rows" placeholder="Filter rows by any column" name={filterName} />}
          {isPartial && (
            <small role="status">
              Sorting and filtering cover only the start of this list, up to {count(ARRANGED_MAX)} rows.
            </small>
          )}
        </div>
      )}
      <Pages of={paged} empty={filter ? <NoMatch hint="No row contains that text." /> : empty}>
        {(items) => <Table {...table} items={items} sorting={{ order, onOrder }} />}
      </Pages>
    </>
  );
}
