import "uplot/dist/uPlot.min.css";
import "./styles/base.css";
import "./styles/shell.css";
import "./styles/controls.css";
import "./styles/data.css";
import "./styles/pages.css";
import "./styles/telemetry.css";

import { render } from "preact";

import { App } from "./app";
import { deleteSpools } from "./lib/spool";
import { ChangeDialog } from "./ui/change-form";
import { Toast } from "./ui/notices";

// The result of a change must also be shown if the change has ended the login.
const Console = () => (
  <>
    <App />
    <ChangeDialog />
    <Toast />
  </>
);

const root = document.getElementById("app");
if (root) render(<Console />, root);
// A browser that blocks storage has nothing to delete.
deleteSpools().catch(() => undefined);
