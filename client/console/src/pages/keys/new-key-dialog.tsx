import { useState } from "preact/hooks";

import {
  client,
  hasCollection,
  useAction,
  useCaller,
  useDebounced,
  useLoad,
  useUnsavedGuard,
} from "../../app";
import { ActionDialog, Button, CodeBlock, Dialog, Input, Notice, toast } from "../../ui";

const DAY_MS = 86_400_000;
const DEFAULTS = {
  name: "",
  grants: "read",
  days: "",
  tenant: "",
  tenantClass: "",
  rowFilter: "",
  hiddenFields: "",
};

export function NewKeyDialog({ onClose }: { onClose(): void }) {
  const caller = useCaller();
  const [form, setForm] = useState(DEFAULTS);
  const [key, setKey] = useState("");
  const create = useAction(async () => {
    const spec = {
      name: form.name.trim(),
      grants: split(form.grants, ";"),
      tenant: form.tenant.trim(),
      tenant_class: form.tenant && form.tenantClass.trim(),
      expires_ms: form.days ? Date.now() + Number(form.days) * DAY_MS : 0,
      row_filter: form.rowFilter.trim() || undefined,
      hidden_fields: split(form.hiddenFields, ","),
    };
    setKey((await client().call("cluster/create_key", { spec })).key);
    toast(`Created the key ${spec.name}.`);
  });
  useUnsavedGuard(create.isRunning || key !== "");
  const scope = useDebounced(JSON.stringify([form.grants, form.tenant.trim()]), 300);
  const unknown = useLoad((signal) => unknownNames(form.grants, form.tenant.trim(), signal), [scope]).data;
  const warning = unknown?.[0] && (
    <Notice tone="warning">
      No collection matches {unknown.join(" or ")}. Check the spelling, unless you create it later.
    </Notice>
  );

  function field(name: keyof typeof DEFAULTS) {
    return { value: form[name], onValue: (value: string) => setForm((old) => ({ ...old, [name]: value })) };
  }

  if (key) {
    return (
      <Dialog title="Copy the key" onClose={onClose} footer={<Button onClick={onClose}>Done</Button>}>
        <p>The server does not store the key, so the console cannot show it again.</p>
        <CodeBlock label="New API key" text={key} />
        {warning}
      </Dialog>
    );
  }
  return (
    <ActionDialog title="New key" verb="Create" action={create} onClose={onClose}>
      <Input label="Name" required autofocus {...field("name")} />
      <Input
        label="Grants"
        hint="monitor, read, backup, write or admin. A role alone covers all collections, also future ones. To limit it: write:orders,logs-*; read:products"
        required
        {...field("grants")}
      />
      {warning}
      <Input
        label="Validity in days"
        hint="Optional."
        type="number"
        min={1}
        max={36_500}
        {...field("days")}
      />
      {!caller.tenant && <Input label="Tenant" hint="Optional." {...field("tenant")} />}
      {form.tenant && (
        <Input
          label="Class of the tenant"
          hint="Optional. It selects the limits."
          {...field("tenantClass")}
        />
      )}
      <Input label="Row filter" hint="Optional. Example: customer = 'acme'" {...field("rowFilter")} />
      <Input label="Hidden fields" hint="Optional. Example: cost, owner.email" {...field("hiddenFields")} />
    </ActionDialog>
  );
}

/** Returns the names and the patterns in the grants that match no collection and no alias. */
async function unknownNames(grants: string, tenant: string, signal: AbortSignal): Promise<string[]> {
  const wanted = split(grants, ";").flatMap((grant) => split(grant.split(":")[1] ?? "", ","));
  const unknown = [];
  for (const name of wanted) {
    const full = tenant ? `${tenant}/${name}` : name;
    const exists = name.endsWith("*")
      ? (await client().call("collections/list", { prefix: full.slice(0, -1), limit: 1 }, { signal })).total >
        0
      : await hasCollection(full, signal);
    unknown.push(...(exists ? [] : [name]));
  }
  return unknown;
}

function split(text: string, separator: string): string[] {
  return text
    .split(separator)
    .map((part) => part.trim())
    .filter(Boolean);
}
