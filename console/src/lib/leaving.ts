import { useLayoutEffect, useState } from "preact/hooks";

/** Returns a signal that aborts when the component is removed. While `isBusy`, the browser asks before the tab closes. */
export function useLeaving(isBusy: boolean): AbortSignal {
  const [controller] = useState(() => new AbortController());
  // A plain effect runs only after the next paint. Until then, the browser would go by the previous state.
  useLayoutEffect(() => () => controller.abort(), [controller]);
  useLayoutEffect(() => {
    if (!isBusy) return;
    const ask = (event: Event) => event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  }, [isBusy]);
  return controller.signal;
}
