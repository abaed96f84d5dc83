// An editor for any request of the HTTP API. It sends the text unchanged and once, and never on its own.

import "./requests.css";

import { parseExactJson } from "flotilla-db";
import { Send } from "lucide-preact";
import { useEffect, useRef, useState } from "preact/hooks";

import { sendHttp, useAction, useCall, useDraft, useLoad, useParam } from "../../app";
import { signInCount } from "../../app/refresh";
import { useStore } from "../../app/store";
import {
  Badge,
  binder,
  Button,
  Card,
  ChangeError,
  CodeBlock,
  EmptyState,
  ErrorNotice,
  Form,
  formatCount,
  formatDuration,
  Input,
  Notice,
  PageHeader,
  Prose,
  Select,
  TextArea,
} from "../../ui";
import { prettyJson } from "../collections/values";
import { examples } from "./examples";

const RESPONSE_CHARS_MAX = 500_000;
const COLLECTIONS_MAX = 100;

/** A method in the server's OpenAPI description. */
interface Operation {
  description?: string;
  requestBody?: { content: object };
}

interface Reply {
  status: number;
  text: string;
  elapsedMs: number;
  isTruncated: boolean;
}

async function loadOperations(signal: AbortSignal): Promise<Map<string, Operation | undefined>> {
  const response = await sendHttp("/v1/openapi.json", { signal });
  const paths: Record<string, { post?: Operation }> = (await response.json()).paths ?? {};
  return new Map(Object.entries(paths).map(([path, { post }]) => [path.replace("/v1/", ""), post]));
}

/** Yields the text so far after each chunk, because a stream can be endless. */
async function* readReply(response: Response, startMs: number): AsyncGenerator<Reply> {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  while (true) {
    const { done, value = "" } = await reader.read();
    text += value;
    const isTruncated = text.length > RESPONSE_CHARS_MAX;
    yield {
      status: response.status,
      elapsedMs: performance.now() - startMs,
      text: done ? text.trimEnd().split("\n").map(indent).join("\n") : text.slice(0, RESPONSE_CHARS_MAX),
      isTruncated,
    };
    if (done || isTruncated) {
      return reader.cancel();
    }
  }
}

function indent(line: string): string {
  try {
    return prettyJson(parseExactJson(line));
  } catch {
    return line;
  }
}

export function RequestsPage() {
  const operations = useLoad(loadOperations, [], { isFixed: true });
  const specs =
    useCall("collections/list", { limit: COLLECTIONS_MAX }).data?.collections.map(({ spec }) => spec!) ?? [];
  const [collection, setCollection] = useParam("collection");
  const spec = specs.find(({ name }) => name === collection) ?? specs[0];
  const presets = examples(spec);
  const [earlier, setEarlier] = useDraft<typeof presets>("earlier", {});
  const choices = { ...presets, ...earlier };
  const [draft, setDraft] = useDraft("request", Object.values(presets)[0]!);
  const [reply, setReply] = useState<Reply>();
  const controller = useRef<AbortController>(null);
  const bind = binder(draft, setDraft);
  const title = Object.entries(choices).find(
    ([, { method, body }]) => method === draft.method && body === draft.body,
  )?.[0];
  const method = draft.method.trim().replace(/^\/?(v1\/)?/, "");
  const operation = operations.data?.get(method.split("?")[0]!);
  // Some methods also accept tables.
  const contentTypes = Object.keys(operation?.requestBody?.content ?? {});
  const contentType = contentTypes.find((type) => type.endsWith("json")) ?? "application/json";
  useEffect(() => setReply(undefined), [useStore(signInCount)]);
  useEffect(() => () => controller.current?.abort(), []);

  const send = useAction(async () => {
    controller.current = new AbortController();
    const { signal } = controller.current;
    const startMs = performance.now();
    setReply(undefined);
    const response = await sendHttp(`/v1/${method}`, { body: draft.body, contentType, signal });
    for await (const received of readReply(response, startMs)) {
      setReply(received);
    }
  });

  /** The replaced request becomes a further choice. */
  function choose(chosen: string) {
    if (!title) {
      setEarlier({ ...earlier, [`Your request ${Object.keys(earlier).length + 1}: ${method}`]: draft });
    }
    setDraft(choices[chosen]!);
  }

  function chooseCollection(name: string) {
    setCollection(name);
    if (title && title in presets) {
      const next = examples(specs.find((other) => other.name === name));
      setDraft(next[title] ?? Object.values(next)[0]!);
    }
  }

  function onKeyDown(event: KeyboardEvent) {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && !send.isRunning) {
      event.preventDefault();
      (event.currentTarget as HTMLFormElement).requestSubmit();
    }
  }

  return (
    <>
      <PageHeader title="Requests" description="Send any request of the HTTP API. Changes apply at once." />
      <ErrorNotice error={operations.error} onRetry={operations.reload} />
      <div class="columns requests">
        <Card>
          <Form class="stack" onSubmit={send.run} onKeyDown={onKeyDown}>
            <div class="requests-examples">
              <Select
                label="Example"
                options={[...(title ? [] : [{ value: "", label: "Your request" }]), ...Object.keys(choices)]}
                value={title ?? ""}
                onValue={choose}
              />
              {spec && (
                <Select
                  label="Collection of the examples"
                  options={specs.map(({ name }) => name)}
                  value={spec.name}
                  onValue={chooseCollection}
                />
              )}
            </div>
            <Input
              label="Method"
              class="mono"
              required
              hint={operation?.description && <Prose text={operation.description} />}
              suggestions={[...(operations.data?.keys() ?? [])]}
              {...bind("method")}
            />
            <TextArea
              label="Body as JSON"
              rows={16}
              hint={contentType.endsWith("ndjson") && "Write each message on one line."}
              {...bind("body")}
            />
            <div class="row">
              <Button type="submit" variant="primary" icon={Send} busy={send.isRunning}>
                Send
              </Button>
              {send.isRunning && <Button onClick={() => controller.current!.abort()}>Stop</Button>}
              <span class="small muted">Ctrl + Enter</span>
            </div>
          </Form>
        </Card>
        <ReplyCard reply={reply} error={send.error} />
      </div>
    </>
  );
}

function ReplyCard({ reply, error }: { reply?: Reply; error?: Error }) {
  const status = reply && (
    <Badge tone={reply.status === 200 ? "success" : "danger"}>
      Status {reply.status} in {formatDuration(reply.elapsedMs)}
    </Badge>
  );
  return (
    <Card title="Response" actions={<span role="status">{status}</span>}>
      <div class="stack">
        {error?.name === "AbortError" ? (
          <Notice>You stopped the request. A change can still apply.</Notice>
        ) : (
          <ChangeError error={error} />
        )}
        {reply?.isTruncated && (
          <Notice tone="warning">
            The console read only the first {formatCount(RESPONSE_CHARS_MAX)} characters.
          </Notice>
        )}
        {reply ? (
          <CodeBlock label="Response body" text={reply.text} />
        ) : (
          <EmptyState title="No response yet" />
        )}
      </div>
    </Card>
  );
}
