// The shared styles are imported first, so that the styles of a page override them.
import "./ui";

import { render } from "preact";

import { watchSession } from "./app/session";
import { Shell } from "./shell/shell";

watchSession();
const root = document.getElementById("console")!;
root.replaceChildren();
render(<Shell />, root);
