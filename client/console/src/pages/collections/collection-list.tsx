// The list of collections. The server filters and pages it, so a response has a bounded size.

import type { v1 } from "flotilla-db";
import { Database, Plus, Upload } from "lucide-preact";
import { useState } from "preact/hooks";

import {
  collectionHref,
  href,
  navigate,
  setParams,
  useCall,
  useDebounced,
  useParam,
  useRight,
} from "../../app";
import {
  Button,
  Card,
  type Column,
  EmptyState,
  formatBytes,
  formatCount,
  formatPercent,
  Input,
  Loaded,
  OffsetPager,
  PageHeader,
  Status,
  Table,
  truncate,
} from "../../ui";
import { DeletedCollections } from "../history/history-tab";
import { CreateDialog } from "./create-dialog";
import { own } from "./values";

const PAGE_SIZE = 50;
const POLL_MS = 10_000;

interface Entry {
  spec: v1.CollectionSpec;
  replicas: number;
  size?: v1.CollectionSize;
  aliases: string[];
}

const COLUMNS: Column<Entry>[] = [
  {
    header: "Name",
    cell: ({ spec, aliases }) => (
      <>
        <a href={collectionHref(spec.name)}>{spec.name}</a>
        {aliases.length > 0 && <span class="muted small"> alias {truncate(aliases.join(", "), 60)}</span>}
      </>
    ),
  },
  {
    header: "State",
    cell: ({ size }) =>
      size && <StateBadge progress={Number(size.index_progress)} isPartial={size.partitions_missing > 0} />,
  },
  { header: "Vectors", wide: true, cell: ({ spec }) => <span class="muted">{describeVectors(spec)}</span> },
  { header: "Records", numeric: true, cell: ({ size }) => size && formatCount(size.records) },
  { header: "Size", numeric: true, cell: ({ size }) => size && formatBytes(size.stored_bytes) },
  { header: "Partitions", numeric: true, wide: true, cell: ({ spec }) => spec.partitions },
  { header: "Replicas", numeric: true, wide: true, cell: ({ replicas }) => replicas },
];

export function StateBadge({ progress, isPartial }: { progress: number; isPartial: boolean }) {
  if (isPartial) {
    return <Status tone="danger">Partitions unavailable</Status>;
  }
  return (
    <Status tone={progress < 1 ? "info" : "success"}>
      {progress < 1 ? `Indexing ${formatPercent(progress)}` : "Ready"}
    </Status>
  );
}

function describeVectors({ vectors }: v1.CollectionSpec): string {
  const parts = Object.values(vectors).map(({ dims, distance, embedding }) =>
    dims ? `${dims} · ${embedding?.model ?? distance}` : "sparse",
  );
  return truncate(parts.join(", "), 50) || "None";
}

function entriesOf({ collections, sizes, aliases }: v1.ListCollectionsResponse): Entry[] {
  const aliasNames = Object.keys(aliases);
  return collections.map(({ spec, replicas }) => ({
    spec: spec!,
    replicas,
    size: own(sizes, spec!.name),
    aliases: aliasNames.filter((alias) => aliases[alias] === spec!.name),
  }));
}

export function CollectionList() {
  const [query] = useParam("name");
  const [offsetText] = useParam("offset", "0");
  const [isCreating, setCreating] = useState(false);
  const offset = Number(offsetText) || 0;
  const setOffset = (next: number) => setParams({ offset: next || undefined });
  const text = useDebounced(query.trim(), 150);
  const request = {
    ...(text.endsWith("*") ? { prefix: text.slice(0, -1) } : { name_contains: text }),
    offset,
    limit: PAGE_SIZE,
    with_sizes: true,
  };
  const list = useCall("collections/list", request, { keepData: true, pollMs: POLL_MS });
  const isAdmin = useRight("admin");
  const actions = (
    <>
      {useRight("write") && (
        <Button icon={Upload} href={href("/import")}>
          Import a file
        </Button>
      )}
      {isAdmin && (
        <Button variant="primary" icon={Plus} onClick={() => setCreating(true)}>
          New collection
        </Button>
      )}
    </>
  );
  const empty =
    query || offset ? (
      "No collection matches."
    ) : (
      <EmptyState icon={Database} title="No collections yet">
        Import documents, CSV or JSON Lines, or create an empty collection.
      </EmptyState>
    );
  return (
    <>
      <PageHeader title="Collections" actions={actions} />
      <Input
        type="search"
        class="collections-search"
        aria-label="Find a collection"
        placeholder="Find a collection, or a prefix*"
        value={query}
        onValue={(name) => setParams({ name, offset: undefined })}
      />
      <Card flush>
        <Loaded load={list}>
          {(data) => (
            <>
              <Table
                label="Collections"
                rows={entriesOf(data)}
                rowKey={({ spec }) => spec.name}
                columns={COLUMNS}
                onRowClick={({ spec }) => navigate(collectionHref(spec.name))}
                empty={empty}
              />
              {data.total > 0 && (
                <OffsetPager offset={offset} size={PAGE_SIZE} total={data.total} onOffset={setOffset} />
              )}
            </>
          )}
        </Loaded>
      </Card>
      {isAdmin && <DeletedCollections pollMs={POLL_MS} />}
      {isCreating && <CreateDialog onClose={() => setCreating(false)} />}
    </>
  );
}
