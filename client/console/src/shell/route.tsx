import { Compass } from "lucide-preact";

import { CollectionList, CollectionPage, ImportPage } from "../pages/collections";
import { OperationsPage } from "../pages/operations/operations-page";
import { OverviewPage } from "../pages/overview/overview-page";
import { PartitionPage } from "../pages/ring/partition-page";
import { RingPage } from "../pages/ring/ring-page";
import { Button, Card, EmptyState, PageHeader, truncate } from "../ui";

const PAGES = new Map([
  ["/", OverviewPage],
  ["/collections", CollectionList],
  ["/import", ImportPage],
  ["/ring", RingPage],
  ["/operations", OperationsPage],
]);
const COLLECTION_TABS = ["records", "schema", "search", "map"] as const;

export function Route({ path }: { path: string }) {
  const Page = PAGES.get(path);
  if (Page) {
    return <Page />;
  }
  const [, section, name = "", tabName] = decodeSegments(path);
  const tab = COLLECTION_TABS.find((tab) => tab === (tabName || "records"));
  if (section === "collections" && name && tab) {
    return <CollectionPage key={name} name={name} tab={tab} />;
  }
  if (section === "partitions" && /^\d{1,15}$/.test(name)) {
    return <PartitionPage key={name} id={Number(name)} />;
  }
  return (
    <>
      <PageHeader title="Page not found" />
      <Card>
        <EmptyState
          icon={Compass}
          title="No page has this address"
          actions={<Button href="#/">Open the overview</Button>}
        >
          <code>{truncate(path, 100)}</code>
        </EmptyState>
      </Card>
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
