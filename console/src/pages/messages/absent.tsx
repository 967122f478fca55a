// The fields of a condition that no record has, which are usually misspelt.

import type { RecordPage } from "../../api/types";
import { Notice } from "../../ui/notices";
import { Code } from "../../ui/text";

/** `absent` is undefined until a page has tested a record. */
export function stillAbsent(absent: string[] | undefined, { where }: Pick<RecordPage, "where">) {
  return where?.tested ? where.absent_fields.filter((field) => absent?.includes(field) ?? true) : absent;
}

export function AbsentFields({ of: fields }: { of?: string[] }) {
  if (!fields?.length) return null;
  return (
    <Notice tone="warn">
      {fields.map((field) => (
        <div key={field}>
          No record that was read has the field <Code of={field} />.
        </div>
      ))}
    </Notice>
  );
}
