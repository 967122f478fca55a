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

const root = document.getElementById("app");
if (root) render(<App />, root);
// A browser that blocks storage has nothing to delete.
deleteSpools().catch(() => undefined);
