// Shows the node's warnings before a change. The command line prints the same ones.

import { ApiError, change } from "../api/client";
import type { Body } from "../api/types";
import type { Outcome } from "./dialog";
import type { Fields } from "./form";
import { Warnings } from "./notices";
import { inFormWords } from "./wording";

async function warningsOf(planned: Body<"/warnings">): Promise<string[]> {
  try {
    return (await change("/warnings", planned)).warnings;
  } catch (error) {
    // A node in trouble must not keep an operator from a ban or a removal.
    if (error instanceof ApiError && error.status >= 500) return [`the change could not be checked: ${error.message}`];
    throw error;
  }
}

/** Runs `apply` at once if the node has no warning about `planned`, and otherwise on the button "`verb` anyway". */
export async function warned(
  planned: Body<"/warnings">,
  fields: Fields,
  verb: string,
  apply: () => Promise<Outcome>,
): Promise<Outcome> {
  const warnings = await warningsOf(planned);
  if (warnings.length === 0) return apply();

  const worded = warnings.map((warning) => inFormWords(warning, fields.labels));
  return { ask: <Warnings of={worded} />, submit: `${verb} anyway`, confirm: apply };
}
