// The node words its errors for the command line and the API. A form shows them with its own labels.

/** An option such as `--from-now`, a key of the API in backticks, or a quoted text, which must stay as it is. */
const NAMES = /"[^"]*"|(?<!\w)'[^']*'|`([^`]*)`|(?<![\w-])--([a-z][a-z0-9-]*)/g;

/** Options have hyphens where keys have underscores. */
const normalized = (name: string) => name.replace(/^--/, "").replaceAll("_", "-");

/** The label of each field, by its name and by its aliases. */
export function labelsOf(form: HTMLFormElement): Map<string, string> {
  const labels = new Map<string, string>();
  for (const control of form.querySelectorAll<HTMLInputElement>("input, select, textarea")) {
    const label = control.labels?.[0]?.textContent.trim();
    if (!label) continue;
    const aliases = control.dataset.aliases?.split(" ") ?? [];
    for (const name of [control.name, ...aliases]) labels.set(normalized(name), label);
  }
  return labels;
}

/** Replaces the options and keys in `message` with the labels of their fields. */
export function inFormWords(message: string, labels: Map<string, string>): string {
  return message.replace(NAMES, (whole, quoted?: string, option?: string) => {
    const name = quoted ?? option;
    if (name === undefined) return whole;

    const label = labels.get(normalized(name));
    if (label !== undefined) return `“${label}”`;
    return option === undefined ? whole : `the command line's ${whole}`;
  });
}
