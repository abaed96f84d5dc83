// The frame of one collection: its header and its tabs.

import { FlotillaError, stringifyJson } from "flotilla-db";
import { ChartScatter, Database, History, ListTree, Search, Table2, Upload } from "lucide-preact";
import { useEffect, useMemo, useState } from "preact/hooks";

import { collectionHref, hasUnsavedWork, href, lastHref, useCall, useRight } from "../app";
import { Button, EmptyState, formatBytes, Loaded, PageHeader, plainNames, plural, Tabs } from "../ui";
import { HistoryTab } from "./history/history-tab";
import { MapTab } from "./map/map-tab";
import { SearchTab } from "./search/search-tab";
import { StateBadge } from "./collections/collection-list";
import { RecordsTab } from "./collections/records/records-tab";
import { SchemaTab } from "./collections/schema-tab";

const POLL_MS = 5_000;
export const COLLECTION_TABS = [
  { id: "records", label: "Records", icon: Table2 },
  { id: "search", label: "Search", icon: Search },
  { id: "map", label: "Vector map", icon: ChartScatter },
  { id: "schema", label: "Schema", icon: ListTree },
  { id: "history", label: "History", icon: History },
];

export function CollectionPage({ name, tab }: { name: string; tab: string }) {
  const [isChanging, setChanging] = useState(false);
  // The call reaches each partition, so the other tabs let an idle collection hibernate.
  const load = useCall(
    "collections/get",
    { name },
    { pollMs: isChanging || tab === "schema" ? POLL_MS : undefined },
  );
  const status = load.data?.status;
  const collection = useMemo(() => load.data?.collection, [stringifyJson(load.data?.collection ?? null)]);
  const progress = Number(status?.index_progress ?? 1);
  const isPartial = Boolean(status?.coverage?.missing.length);
  const isFilling = Object.values(collection?.spec?.vectors ?? {}).some(
    ({ embedding }) => embedding?.filling,
  );
  useEffect(() => setChanging(progress < 1 || isPartial || isFilling), [progress, isPartial, isFilling]);
  const canWrite = useRight("write");
  const isMissing = load.error instanceof FlotillaError && load.error.code === "not_found";
  return (
    <>
      <PageHeader
        title={plainNames(name)}
        crumbs={[{ label: "Collections", href: href("/collections") }]}
        badge={!isMissing && status && <StateBadge progress={progress} isPartial={isPartial} />}
        description={
          !isMissing && status && `${plural(status.records, "record")} · ${formatBytes(status.stored_bytes)}`
        }
        actions={
          !isMissing &&
          collection &&
          canWrite && (
            <Button icon={Upload} href={href("/import", { collection: name })}>
              Import
            </Button>
          )
        }
      />
      {isMissing && !hasUnsavedWork() ? (
        <EmptyState
          icon={Database}
          title="This collection does not exist"
          actions={<Button href={href("/collections")}>Show all collections</Button>}
        />
      ) : (
        <>
          <Tabs
            label="Collection"
            current={tab}
            items={COLLECTION_TABS.map((item) => ({
              ...item,
              href: lastHref(collectionHref(name, item.id)),
            }))}
          />
          <Loaded key={name} load={load}>
            {() => (
              <>
                {tab === "records" && <RecordsTab spec={collection!.spec!} />}
                {tab === "search" && <SearchTab name={name} spec={collection!.spec!} />}
                {tab === "map" && <MapTab name={name} info={{ collection, status }} />}
                {tab === "history" && <HistoryTab name={name} />}
                {tab === "schema" && <SchemaTab collection={collection!} status={status!} />}
              </>
            )}
          </Loaded>
        </>
      )}
    </>
  );
}
