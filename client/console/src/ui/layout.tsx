// The structure of a page.

import { ChevronRight, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect } from "preact/hooks";

import { CopyButton } from "./button";
import { classes } from "./classes";

interface PageHeaderProps {
  title: string;
  description?: ComponentChildren;
  /** The pages above this one. */
  crumbs?: { label: string; href: string }[];
  badge?: ComponentChildren;
  actions?: ComponentChildren;
}

/** Also sets the title of the browser's tab. */
export function PageHeader({ title, description, crumbs, badge, actions }: PageHeaderProps) {
  useLayoutEffect(() => void (document.title = `${title} · Flotilla`), [title]);
  return (
    <header class="page-header">
      <div class="grow">
        <div class="row">
          {crumbs && (
            <nav class="row crumbs" aria-label="Breadcrumbs">
              {crumbs.map(({ label, href }) => [<a href={href}>{label}</a>, <ChevronRight />])}
            </nav>
          )}
          <h1 id="page-title">{title}</h1>
          {badge}
        </div>
        {description && <div class="muted">{description}</div>}
      </div>
      {actions && <div class="row">{actions}</div>}
    </header>
  );
}

export interface CardHeader {
  title?: ComponentChildren;
  description?: ComponentChildren;
  actions?: ComponentChildren;
}

interface CardProps extends CardHeader {
  /** Removes the padding, for a table or a list. */
  flush?: boolean;
  class?: string;
  children?: ComponentChildren;
}

export function Card({ title, description, actions, flush, children, ...rest }: CardProps) {
  const id = useId();
  return (
    <section class={classes("card", rest.class)} aria-labelledby={title ? id : undefined}>
      {(title || actions) && (
        <header class="card-header">
          <div class="grow">
            {title && <h2 id={id}>{title}</h2>}
            {description && <div class="small muted">{description}</div>}
          </div>
          {actions && <div class="row">{actions}</div>}
        </header>
      )}
      <div class={flush ? "card-flush" : "card-body"}>{children}</div>
    </section>
  );
}

export function Stats({ children }: { children: ComponentChildren }) {
  return <dl class="card stats">{children}</dl>;
}

export function Stat(props: { label: string; value: ComponentChildren; hint?: ComponentChildren }) {
  return (
    <div class="stat">
      <dt>{props.label}</dt>
      <dd class="stat-value">{props.value}</dd>
      {props.hint && <dd class="small muted">{props.hint}</dd>}
    </div>
  );
}

/** Each item is a pair of a label and a value. */
export function Facts({ items }: { items: readonly (readonly ComponentChildren[])[] }) {
  return <dl class="facts">{items.map(([label, value]) => [<dt>{label}</dt>, <dd>{value}</dd>])}</dl>;
}

interface TabsProps {
  label: string;
  current: string;
  items: readonly { id: string; label: string; href: string; icon?: LucideIcon }[];
}

export function Tabs({ label, current, items }: TabsProps) {
  return (
    <nav class="tabs" aria-label={label}>
      {items.map(({ id, label, href, icon: Icon }) => (
        <a key={id} href={href} aria-current={id === current ? "page" : undefined}>
          {Icon && <Icon />}
          {label}
        </a>
      ))}
    </nav>
  );
}

export function CodeBlock({ text, label }: { text: string; label: string }) {
  return (
    <div class="code-block">
      <div class="row">
        <span class="grow small muted">{label}</span>
        <CopyButton text={text} />
      </div>
      <pre tabIndex={0} role="group" aria-label={label}>
        {text}
      </pre>
    </div>
  );
}

export function Swatch({ color }: { color: string }) {
  return <span class="swatch" style={{ background: color }} />;
}

/** A text of the server, with names and commands in backticks. */
export function Prose({ text }: { text: string }) {
  return <>{text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? <code>{part}</code> : part))}</>;
}
