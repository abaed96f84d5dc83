// The shared styles are imported first, so that the styles of a page override them.
import "./ui";

import { render } from "preact";

import { resumeLogin } from "./app/login";
import { watchSession } from "./app/session";
import { Shell } from "./shell/shell";

void resumeLogin().then(watchSession);
const root = document.getElementById("console")!;
root.replaceChildren();
render(<Shell />, root);
