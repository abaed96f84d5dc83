// The design system. Pages use these components and the tokens, and no literal colours.

import "uplot/dist/uPlot.min.css";
import "./tokens.css";
import "./base.css";
import "./controls.css";
import "./layout.css";
import "./feedback.css";

export * from "./button";
export * from "./chart";
export * from "./classes";
export * from "./dialog";
export * from "./feedback";
export * from "./field";
export * from "./format";
export * from "./layout";
export * from "./table";
export * from "./theme";
export * from "./toast";
