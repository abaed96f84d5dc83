// States: badges, progress, notices, and the views of a load that is running, empty or failed.

import { FlotillaError } from "flotilla-db";
import { CircleAlert, CircleCheck, Info, Lock, type LucideIcon, TriangleAlert } from "lucide-preact";
import type { ComponentChildren } from "preact";

import type { Load } from "../app/load";
import { connection, isSignInOpen, serverUrl } from "../app/session";
import { useStore } from "../app/store";
import { Button } from "./button";
import { sentence, truncate } from "./format";
import { Card, Prose } from "./layout";

export type Tone = "neutral" | "info" | "success" | "warning" | "danger";

const ICONS = {
  neutral: Info,
  info: Info,
  success: CircleCheck,
  warning: TriangleAlert,
  danger: CircleAlert,
};

export function Badge({ tone = "neutral", children }: { tone?: Tone; children: ComponentChildren }) {
  return <span class={`badge tone-${tone}`}>{children}</span>;
}

/** A badge for the health of a component. */
export function Status({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return <span class={`badge badge-dot tone-${tone}`}>{children}</span>;
}

/** `value` is 0 to 1, or undefined if the total is unknown. */
export function Progress({ label, value, tone = "info" }: { label: string; value?: number; tone?: Tone }) {
  const percent = value === undefined ? undefined : Math.round(Math.min(Math.max(value || 0, 0), 1) * 100);
  return (
    <div class={`progress tone-${tone}`} role="progressbar" aria-label={label} aria-valuenow={percent}>
      <div style={{ width: `${percent ?? 30}%` }} />
    </div>
  );
}

interface MessageProps {
  title?: ComponentChildren;
  actions?: ComponentChildren;
  children?: ComponentChildren;
}

export function Notice({ tone = "info", title, actions, children }: MessageProps & { tone?: Tone }) {
  const Icon = ICONS[tone];
  return (
    <div class={`notice tone-${tone}`} role={tone === "danger" ? "alert" : "status"}>
      <Icon />
      <div class="notice-text">
        {title && <strong>{title}</strong>}
        {children && <div>{children}</div>}
      </div>
      {actions && <div class="row">{actions}</div>}
    </div>
  );
}

/** The warnings of a response. */
export function Warnings({ warnings = [] }: { warnings?: string[] }) {
  return warnings.map((warning) => (
    <Notice tone="warning">
      <Prose text={sentence(warning)} />
    </Notice>
  ));
}

export function describeError(error: unknown): string {
  // The client's message for a failed fetch mentions CORS, which does not apply to the server's own page.
  if (error instanceof FlotillaError && error.code === "unavailable" && error.cause) {
    return "The request failed, because the server did not respond.";
  }
  const message = truncate(error instanceof Error ? error.message : String(error), 1_000);
  // The user has filled in a form, and does not know the structure of its request.
  const plain = message
    .replace(/^spec\.vectors\[(.*?)\]\.dims/, "the dimensions of the vector $1")
    .replace(
      /^(?:spec|plan)\.([a-z])([a-z_]*?)(?:_ms)?\b/,
      (_, first, rest) => first.toUpperCase() + rest.replaceAll("_", " "),
    )
    .replace(/^add_(field|vector)s\[(.*?)\]/, "the $1 $2")
    .replace(/^(spec: |add_(field|vector)s(\.|: ))|^name: (?=.* already exists)/, "")
    .replace(/^filter\.expression:/, "Filter:")
    .replace(/flotilla\.v1\.\w+\/\w+/, "the call");
  return sentence(plain);
}

export function ErrorNotice({ error, onRetry }: { error: unknown; onRetry?(): void }) {
  if (!error) {
    return null;
  }
  const retry = onRetry && (
    <Button small onClick={() => onRetry()}>
      Retry
    </Button>
  );
  return (
    <Notice tone="danger" actions={retry}>
      <Prose text={describeError(error)} />
    </Notice>
  );
}

/** The error of a change, and whether the change can have an effect nevertheless. */
export function ChangeError({ error, onDismiss }: { error?: Error; onDismiss?(): void }) {
  if (!(error instanceof FlotillaError)) {
    return <ErrorNotice error={error} />;
  }
  const isUncertain = error.mayBeApplied && error.reason !== "FAILED_PRECONDITION";
  const dismiss = onDismiss && (
    <Button small onClick={onDismiss}>
      Dismiss
    </Button>
  );
  return (
    <Notice tone="danger" title={onDismiss && "A change on the previous page has failed."} actions={dismiss}>
      <p>
        <Prose text={describeError(error)} />
      </p>
      <p>
        {isUncertain
          ? "It may have taken effect. Check the page before you try again."
          : "Nothing has changed."}
      </p>
    </Notice>
  );
}

/** Appears above the page, and in each dialog, because a dialog covers the page. */
export function ConnectionNotice() {
  const state = useStore(connection);
  const isSigningIn = useStore(isSignInOpen);
  if (state === "lost") {
    return (
      <Notice tone="danger" title="The connection to the server is lost.">
        The console keeps trying to reach {serverUrl}. The data shown may be outdated. Unsaved edits remain.
      </Notice>
    );
  }
  if (state === "rejected" && !isSigningIn) {
    const signIn = (
      <Button small onClick={() => isSignInOpen.set(true)}>
        Sign in
      </Button>
    );
    return (
      <Notice tone="danger" title="Your key has expired or was revoked." actions={signIn}>
        The data shown may be outdated. Unsaved edits remain.
      </Notice>
    );
  }
  return null;
}

export function EmptyState({ icon: Icon, title, actions, children }: MessageProps & { icon?: LucideIcon }) {
  return (
    <div class="empty-state">
      {Icon && <Icon />}
      <strong>{title}</strong>
      {children && <div class="muted">{children}</div>}
      {actions && <div class="row">{actions}</div>}
    </div>
  );
}

export function EmptyCard(props: MessageProps & { icon: LucideIcon }) {
  return (
    <Card>
      <EmptyState {...props} />
    </Card>
  );
}

export function Loading({ label = "Loading" }: { label?: string }) {
  return (
    <div class="loading" role="status">
      <span class="sr-only">{label}</span>
      <div />
      <div />
      <div />
    </div>
  );
}

/** Renders `children` once the data has arrived, and keeps them mounted after a later error. */
export function Loaded<T>({ load, children }: { load: Load<T>; children(data: T): ComponentChildren }) {
  const { data, error } = load;
  const isConnected = useStore(connection) === "connected";
  if (data === undefined && error instanceof FlotillaError && error.code === "permission_denied") {
    return (
      <EmptyState icon={Lock} title="Your key does not permit this view">
        <Prose text={describeError(error)} />
      </EmptyState>
    );
  }
  return (
    <>
      <ErrorNotice error={isConnected && error} onRetry={load.reload} />
      {data === undefined ? load.isLoading && <Loading /> : children(data)}
    </>
  );
}
