import { useEffect } from "preact/hooks";

import { lapsed, session } from "./api/client";
import { useRead } from "./api/hooks";
import { useStore } from "./lib/store";
import { Login } from "./pages/login";
import { Shell, theme } from "./shell";
import { Failure, Loading } from "./ui/notices";

export function App() {
  // A node may come back from a restart with security switched on or off.
  const info = useRead("/info", undefined);
  const login = useStore(session);
  const hasLapsed = useStore(lapsed);
  const scheme = useStore(theme);
  const isSecured = info.data?.security;
  useEffect(() => {
    document.documentElement.dataset.theme = scheme;
  }, [scheme]);
  useEffect(() => {
    if (isSecured === false) session.set(null);
  }, [isSecured]);
  if (isSecured === undefined) {
    return (
      <main class="alone">
        <h1>Mainstem</h1>
        {info.error ? <Failure error={info.error} /> : <Loading />}
      </main>
    );
  }
  if (isSecured && !login) return <Login hasLapsed={hasLapsed} />;
  return <Shell isSecured={info.data?.client_security ?? isSecured} />;
}
