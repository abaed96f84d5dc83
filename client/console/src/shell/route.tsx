import "../pages/collections/collections.css";

import { Compass } from "lucide-preact";

import { COLLECTION_TABS, CollectionPage } from "../pages/collection-page";
import { CollectionList } from "../pages/collections/collection-list";
import { ImportPage } from "../pages/collections/import/import-page";
import { KeysPage } from "../pages/keys/keys-page";
import { OperationsPage } from "../pages/operations/operations-page";
import { OverviewPage } from "../pages/overview/overview-page";
import { RequestsPage } from "../pages/requests/requests-page";
import { PartitionPage } from "../pages/ring/partition-page";
import { RingPage } from "../pages/ring/ring-page";
import { Button, EmptyCard, PageHeader, truncate } from "../ui";

const PAGES = new Map([
  ["/", OverviewPage],
  ["/collections", CollectionList],
  ["/import", ImportPage],
  ["/requests", RequestsPage],
  ["/ring", RingPage],
  ["/operations", OperationsPage],
  ["/keys", KeysPage],
]);

export function Route({ path }: { path: string }) {
  const Page = PAGES.get(path);
  if (Page) {
    return <Page />;
  }
  const [, section, name = "", tabName] = decodeSegments(path);
  const tab = COLLECTION_TABS.find(({ id }) => id === (tabName || "records"))?.id;
  if (section === "collections" && name && tab) {
    return <CollectionPage key={name} name={name} tab={tab} />;
  }
  if (section === "partitions" && /^\d{1,15}$/.test(name)) {
    return <PartitionPage key={name} id={Number(name)} />;
  }
  return (
    <>
      <PageHeader title="Page not found" />
      <EmptyCard
        icon={Compass}
        title="No page has this address"
        actions={<Button href="#/">Open the overview</Button>}
      >
        <code>{truncate(path, 100)}</code>
      </EmptyCard>
    </>
  );
}

function decodeSegments(path: string): string[] {
  try {
    return path.split("/").map(decodeURIComponent);
  } catch {
    return [];
  }
}
