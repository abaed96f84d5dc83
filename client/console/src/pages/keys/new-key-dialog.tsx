import { useState } from "preact/hooks";

import { client, useAction, useCaller } from "../../app";
import { ActionDialog, Button, CodeBlock, Dialog, Input } from "../../ui";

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

export function NewKeyDialog({ onChange, onClose }: { onChange(): void; onClose(): void }) {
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
    onChange();
  });

  function field(name: keyof typeof DEFAULTS) {
    return { value: form[name], onValue: (value: string) => setForm((old) => ({ ...old, [name]: value })) };
  }

  if (key) {
    return (
      <Dialog title="Copy the key" onClose={onClose} footer={<Button onClick={onClose}>Done</Button>}>
        <p>The server does not store the key, so the console cannot show it again.</p>
        <CodeBlock label="New API key" text={key} />
      </Dialog>
    );
  }
  return (
    <ActionDialog title="New key" verb="Create" action={create} onClose={onClose}>
      <Input label="Name" required autofocus {...field("name")} />
      <Input
        label="Grants"
        hint="monitor, read, backup, write or admin. Example: write:orders,logs-*; read:products"
        required
        {...field("grants")}
      />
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

function split(text: string, separator: string): string[] {
  return text
    .split(separator)
    .map((part) => part.trim())
    .filter(Boolean);
}
