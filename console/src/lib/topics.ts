// MQTT topics and filters.

/** The filter of a subscription without the prefixes of shared subscriptions and replays. */
export const plainFilter = (filter: string) => filter.replace(/^(\$(share|replay)\/[^/]*\/|\$queue\/)+/, "");

export function matches(filter: string, topic: string): boolean {
  const levels = topic.split("/");
  const wanted = filter.split("/");
  const isOpen = wanted.at(-1) === "#";
  if (isOpen) wanted.pop();
  if (isOpen ? levels.length < wanted.length : levels.length !== wanted.length) return false;
  return wanted.every((level, index) => level === "+" || level === levels[index]);
}
