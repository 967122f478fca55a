// The node words its errors for the command line and the API. A form shows them with its own labels.

/** An option such as `--from-now`, a key of the API in backticks, or a quoted text, which must stay as it is. */
const NAMES = /"[^"]*"|(?<!\w)'[^']*'|`([^`]*)`|(?<![\w-])--([a-z][a-z0-9-]*)/g;

/** The phrases that a form needs in other words, or not at all. */
const PHRASES: [string, string][] = [
  ["invalid body: ", ""],
  ["use --mqtt FILTER (the name mqtt:FILTER)", "choose the resource “MQTT topic or filter”"],
];

/** Options have hyphens where keys have underscores. */
const normalized = (name: string) => name.replace(/^--/, "").replaceAll("_", "-");

/** The label of each field, by its name and by its aliases. */
export function labelsOf(form: HTMLFormElement): Map<string, string> {
  const labels = new Map<string, string>();
  for (const control of form.querySelectorAll<HTMLInputElement>("input, select, textarea")) {
    // What follows a colon explains the label.
    const label = control.labels?.[0]?.textContent.split(":")[0]?.trim();
    if (!label) continue;
    const aliases = control.dataset.aliases?.split(" ") ?? [];
    for (const name of [control.name, ...aliases]) labels.set(normalized(name), label);
  }
  return labels;
}

/** Replaces the options and keys in `message` with the labels of their fields. */
export function inFormWords(message: string, labels: Map<string, string>): string {
  const reworded = PHRASES.reduce((text, [phrase, words]) => text.replace(phrase, words), message);
  return reworded.replace(NAMES, (whole, quoted?: string, option?: string) => {
    const name = quoted ?? option;
    if (name === undefined) return whole;

    const label = labels.get(normalized(name));
    if (label !== undefined) return `“${label}”`;
    return option === undefined ? whole : `the command line's ${whole}`;
  });
}
