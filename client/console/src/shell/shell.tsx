// The frame around all pages. After the sign-in, no state of the connection unmounts the page.

import "./shell.css";

import { Bug } from "lucide-preact";
import { useErrorBoundary, useLayoutEffect, useRef } from "preact/hooks";

import { lateError } from "../app/load";
import { usePath } from "../app/router";
import { caller, isSignInOpen } from "../app/session";
import { useStore } from "../app/store";
import {
  Button,
  ChangeError,
  ConnectionNotice,
  describeError,
  EmptyCard,
  PageHeader,
  ToastRegion,
} from "../ui";
import { Route } from "./route";
import { Sidebar } from "./sidebar";
import { SignInDialog, StartPage } from "./sign-in";

export function Shell() {
  const identity = useStore(caller);
  const isSigningIn = useStore(isSignInOpen);
  const failure = useStore(lateError);
  const path = usePath();
  const main = useRef<HTMLElement>(null);
  const previousPath = useRef(path);

  useLayoutEffect(() => {
    if (previousPath.current === path) {
      return;
    }
    previousPath.current = path;
    scrollTo(0, 0);
    // Screen readers then announce the new page. A tab of a collection keeps the focus.
    if (!main.current?.contains(document.activeElement)) {
      main.current?.focus({ preventScroll: true });
    }
  }, [path]);

  if (!identity) {
    return <StartPage />;
  }
  return (
    <div class="shell">
      <Button class="shell-skip" onClick={() => main.current?.focus()}>
        Skip to content
      </Button>
      <Sidebar path={path} />
      <main ref={main} class="shell-main stack" tabIndex={-1} aria-labelledby="page-title">
        <div class="shell-connection">
          <ConnectionNotice />
          <ChangeError error={failure} onDismiss={() => lateError.set(undefined)} />
        </div>
        {/* An edit must not be saved to another tenant's collection of the same name. */}
        <ErrorBoundary key={identity.tenant} path={path} />
      </main>
      {isSigningIn && <SignInDialog />}
      <ToastRegion />
    </div>
  );
}

function ErrorBoundary({ path }: { path: string }) {
  const [error, reset] = useErrorBoundary((error) => reportError(error));
  useLayoutEffect(() => reset, [path]);
  if (!error) {
    return <Route path={path} />;
  }
  return (
    <>
      <PageHeader title="Error" />
      <EmptyCard
        icon={Bug}
        title="The console cannot show this page"
        actions={<Button onClick={reset}>Retry</Button>}
      >
        This is a bug. Please report it with this message: {describeError(error)}
      </EmptyCard>
    </>
  );
}
