import { FlotillaError } from "flotilla-db";
import { useEffect, useRef, useState } from "preact/hooks";

import { useAction } from "../app";
import { loadProviders, loginError, type Provider, startLogin } from "../app/login";
import { connection, hasKey, isSignInOpen, probeError, signIn } from "../app/session";
import { useStore } from "../app/store";
import { Button, describeError, Dialog, Form, Input, Loading, Notice } from "../ui";
import { Brand } from "./sidebar";

/** The page until the server has accepted the caller. */
export function StartPage() {
  const needsKey = useStore(connection) === "rejected";
  const error = useStore(probeError);
  useEffect(() => void (document.title = needsKey ? "Sign in · Flotilla" : "Flotilla"), [needsKey]);
  return (
    <main class="start-page stack">
      <Brand />
      {needsKey ? (
        <div class="card stack">
          <div>
            <h1>Sign in</h1>
            <p class="muted">
              {hasKey()
                ? "Your key has expired or was revoked."
                : "The console runs with the rights of your key."}
            </p>
          </div>
          <ProviderButtons />
          <KeyForm />
          <p class="small muted">
            An operator creates keys with <code>flotilla keys create</code>.
          </p>
        </div>
      ) : error ? (
        <Notice tone="danger" title="The console cannot connect to the server.">
          {describeError(error)} The console keeps trying.
        </Notice>
      ) : (
        <Loading label="Connecting" />
      )}
    </main>
  );
}

/** The user can close it to copy unsaved edits. */
export function SignInDialog() {
  return (
    <Dialog title="Sign in again" onClose={() => isSignInOpen.set(false)}>
      <p>Your key has expired or was revoked. Unsaved edits remain: enter a valid key to continue.</p>
      <ProviderButtons />
      <KeyForm />
    </Dialog>
  );
}

function ProviderButtons() {
  const [providers, setProviders] = useState<Provider[]>([]);
  const action = useAction(startLogin, { isRead: true });
  const returnError = useStore(loginError);
  const error = action.error ?? returnError;
  // Without the list, the form for keys still works.
  useEffect(() => void loadProviders().then(setProviders, () => {}), []);
  return (
    <>
      {error !== undefined && (
        <Notice tone="danger" title="The sign-in has failed.">
          {describeError(error)}
        </Notice>
      )}
      {providers.map(({ name }) => (
        <Button key={name} variant="primary" busy={action.isRunning} onClick={() => action.run(name)}>
          Sign in with {name}
        </Button>
      ))}
    </>
  );
}

function KeyForm() {
  const [key, setKey] = useState("");
  const action = useAction(signIn, { isRead: true });
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => input.current?.focus(), []);

  return (
    <Form class="stack" onSubmit={() => action.run(key.trim())}>
      {!isSecureContext && (
        <Notice tone="warning">This connection has no TLS, so others on the network can read the key.</Notice>
      )}
      <Input
        label="API key"
        hint="Or a JSON Web Token. Only this browser tab stores it."
        error={action.error && describeRejection(action.error)}
        ref={input}
        type="password"
        autocomplete="current-password"
        required
        value={key}
        onValue={setKey}
      />
      <Button type="submit" variant="primary" busy={action.isRunning}>
        Sign in
      </Button>
    </Form>
  );
}

function describeRejection(error: Error): string {
  if (error instanceof FlotillaError && error.field === "apiKey") {
    return "A key consists of ASCII characters without spaces.";
  }
  const isDenied = error instanceof FlotillaError && error.kind === "denied";
  return isDenied ? `The server rejected the key. ${describeError(error)}` : describeError(error);
}
