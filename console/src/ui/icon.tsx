const PATHS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  messages: "M4 5h16v11H10l-4 4v-4H4zM8 9h8M8 12h5",
  topics: "M4 5h16v4H4zM4 15h16v4H4zM4 12h16",
  groups: "M4 6h16M4 12h11M4 18h6M19 10v4M14 16v4",
  devices: "M7 7h10v10H7zM10 3v4M14 3v4M10 17v4M14 17v4M3 10h4M3 14h4M17 10h4M17 14h4",
  subscriptions: "M5 4a15 15 0 0 1 15 15M5 11a8 8 0 0 1 8 8M5 18v1h1v-1z",
  retained: "M6 4h12v17l-6-4-6 4z",
  routes: "M3 6h4c5 0 4 6 9 6h5M3 18h4c5 0 4-6 9-6M18 9l3 3-3 3",
  users: "M12 4a4 4 0 1 0 0 8 4 4 0 0 0 0-8zM4 21c1-7 15-7 16 0",
  acls: "M12 3l8 3v6c0 5-4 8-8 9-4-1-8-4-8-9V6zM9 12l2 2 4-4",
  denials: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM6 6l12 12",
  bans: "M8 3h8l5 5v8l-5 5H8l-5-5V8zM8 12h8",
  traces: "M4 8h14M15 5l3 3-3 3M20 16H6M9 13l-3 3 3 3",
  configs: "M4 7h16M4 17h16M9 4v6M15 14v6",
  quotas: "M4 18a9 9 0 1 1 16 0M12 14l4-5",
  links: "M10 7H7a5 5 0 0 0 0 10h3M14 7h3a5 5 0 0 1 0 10h-3M8 12h8",
  backups: "M3 5h18v4H3zM5 9v10h14V9M10 13h4",
  plus: "M12 5v14M5 12h14",
  send: "M21 3L3 10l8 3 3 8zM21 3L11 13",
  pause: "M8 5v14M16 5v14",
  play: "M7 5l12 7-12 7z",
  close: "M6 6l12 12M18 6L6 18",
  chevron: "M9 6l6 6-6 6",
  menu: "M4 7h16M4 12h16M4 17h16",
  search: "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14zM16 16l5 5",
};

export type IconName = keyof typeof PATHS;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
