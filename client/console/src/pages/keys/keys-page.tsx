import type { v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, useAction, useCall } from "../../app";
import {
  ActionDialog,
  Badge,
  Button,
  type Column,
  formatCaller,
  formatTime,
  Loaded,
  PageHeader,
  TableCard,
  toast,
} from "../../ui";
import { NewKeyDialog } from "./new-key-dialog";

const POLL_MS = 5_000;

const COLUMNS: Column<v1.ApiKey>[] = [
  { header: "Name", cell: ({ spec }) => (spec?.tenant ? `${spec.name} (${spec.tenant})` : spec?.name) },
  { header: "Id", wide: true, cell: ({ id }) => <span class="mono">{id}</span> },
  { header: "Access", cell: ({ spec }) => spec && <Access {...spec} /> },
  { header: "Creator", wide: true, cell: ({ creator }) => formatCaller(creator) },
  { header: "State", cell: (key) => <KeyState {...key} /> },
];

export function KeysPage() {
  const load = useCall("cluster/list_keys", {}, { pollMs: POLL_MS });
  const [isCreating, setCreating] = useState(false);
  const [selected, setSelected] = useState<v1.ApiKey>();
  const action: Column<v1.ApiKey> = {
    header: "Action",
    cell: (key) =>
      !key.is_revoked && (
        <Button small variant="ghost" onClick={() => setSelected(key)}>
          Revoke
        </Button>
      ),
  };
  return (
    <>
      <PageHeader
        title="Keys"
        actions={
          load.data && (
            <Button variant="primary" onClick={() => setCreating(true)}>
              New key
            </Button>
          )
        }
      />
      <Loaded load={load}>
        {({ keys }) => (
          <TableCard
            label="API keys"
            description="The keys of the cluster, newest first, without those of the key file"
            rows={[...keys].reverse()}
            columns={[...COLUMNS, action]}
            pageSize={25}
            empty="No keys yet."
          />
        )}
      </Loaded>
      {isCreating && <NewKeyDialog onClose={() => setCreating(false)} />}
      {selected && <RevokeDialog apiKey={selected} onClose={() => setSelected(undefined)} />}
    </>
  );
}

function Access({ grants, row_filter, hidden_fields }: v1.ApiKeySpec) {
  return (
    <>
      {grants.join(" ")}
      {row_filter && <div class="small muted">Only records with {row_filter}</div>}
      {hidden_fields.length > 0 && <div class="small muted">Without {hidden_fields.join(", ")}</div>}
    </>
  );
}

function KeyState({ is_revoked, spec }: v1.ApiKey) {
  const expiresMs = Number(spec?.expires_ms ?? 0);
  if (is_revoked || (expiresMs > 0 && expiresMs <= Date.now())) {
    return <Badge>{is_revoked ? "Revoked" : "Expired"}</Badge>;
  }
  return <>{expiresMs ? `Until ${formatTime(expiresMs)}` : "Active"}</>;
}

function RevokeDialog({ apiKey, onClose }: { apiKey: v1.ApiKey; onClose(): void }) {
  const revoke = useAction(async () => {
    await client().call("cluster/revoke_key", { id: apiKey.id });
    toast("Revoked the key.");
    onClose();
  });
  return (
    <ActionDialog
      title={`Revoke ${apiKey.spec?.name}`}
      verb="Revoke key"
      variant="danger"
      action={revoke}
      onClose={onClose}
    >
      <p>
        All routers then reject the key <code>{apiKey.id}</code> and its derived tokens. You cannot undo this.
      </p>
    </ActionDialog>
  );
}
