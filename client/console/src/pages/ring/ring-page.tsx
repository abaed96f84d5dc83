import "./ring.css";

import type { v1 } from "flotilla-db";
import { CircleDashed } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";

import { href, navigate, partitionHref, useCall, useDebounced, useParam } from "../../app";
import {
  Button,
  Card,
  EmptyCard,
  formatBytes,
  formatCount,
  Input,
  Loaded,
  PageHeader,
  Segmented,
  Select,
  Table,
  TableCard,
} from "../../ui";
import { MovesCard } from "./moves";
import { NodeName, NodeState } from "./nodes";
import { mainReplica, PartitionState } from "./partition-state";
import { RingChart, RingLegend } from "./ring-chart";
import { slotsByPartition } from "./slots";

const POLL_MS = 2_000;
const CHOICES_MAX = 50;
const ORDERS = [
  { value: "partition", label: "By partition" },
  { value: "slot", label: "By slot" },
];

export function RingPage() {
  const [collection, setCollection] = useParam("collection");
  const [search, setSearch] = useState("");
  const request = { name_contains: useDebounced(search.trim(), 200), limit: CHOICES_MAX };
  const list = useCall("collections/list", request, {
    keepData: true,
    pollMs: collection ? undefined : POLL_MS,
  });
  const names = list.data?.collections.map(({ spec }) => spec!.name) ?? [];
  const [isSearchable, setSearchable] = useState(false);
  useEffect(() => {
    setSearchable(isSearchable || (list.data?.total ?? 0) > CHOICES_MAX);
    if (names[0] && (!collection || (search && !names.includes(collection)))) {
      setCollection(names[0]);
    }
  }, [list.data, collection]);

  const picker = collection && (
    <>
      {isSearchable && (
        <Input
          label="Find a collection"
          hideLabel
          error={names.length === 0 && "No name contains this text."}
          type="search"
          placeholder="Find a collection"
          value={search}
          onValue={setSearch}
        />
      )}
      <Select
        label="Collection"
        hideLabel
        fieldClass="ring-picker"
        value={collection}
        onValue={setCollection}
        options={[...new Set([...names, collection])]}
      />
    </>
  );
  return (
    <>
      <PageHeader
        title="Ring"
        description="Each key belongs to a slot, and each slot to a partition with replicas on the nodes."
        actions={picker}
      />
      {collection ? (
        <CollectionRing collection={collection} />
      ) : (
        <Loaded load={list}>{({ total }) => total === 0 && <NoCollections />}</Loaded>
      )}
    </>
  );
}

function NoCollections() {
  return (
    <EmptyCard
      icon={CircleDashed}
      title="No collections yet"
      actions={<Button href={href("/import")}>Import a file</Button>}
    >
      Each collection has its own ring.
    </EmptyCard>
  );
}

function CollectionRing({ collection }: { collection: string }) {
  const [order, setOrder] = useParam("order", "partition");
  const [node] = useParam("node");
  const ring = useCall("cluster/partitions", { collection }, { pollMs: POLL_MS });
  const summary = useCall("cluster/summary", {}, { pollMs: POLL_MS });
  const orders = <Segmented label="Order of the slots" value={order} onValue={setOrder} options={ORDERS} />;
  return (
    <Loaded load={ring}>
      {({ placement, partitions }) =>
        placement && (
          <>
            <div class="ring-layout">
              <Card title="Slots" actions={orders} class="ring-card">
                <RingChart
                  placement={placement}
                  partitions={partitions}
                  moves={summary.data?.moves ?? []}
                  isGrouped={order !== "slot"}
                  selectedNode={Number(node)}
                />
                <RingLegend />
              </Card>
              <div class="stack">
                <Card title="Nodes" description="Select a node to highlight its replicas." flush>
                  <Loaded load={summary}>
                    {({ nodes }) => <NodeTable nodes={nodes} placement={placement} partitions={partitions} />}
                  </Loaded>
                </Card>
                {summary.data && <MovesCard summary={summary.data} pageSize={4} />}
              </div>
            </div>
            <PartitionTable placement={placement} partitions={partitions} />
          </>
        )
      }
    </Loaded>
  );
}

interface RingProps {
  placement: v1.CollectionPlacement;
  partitions: v1.PartitionDetail[];
}

function NodeTable({ nodes, placement, partitions }: RingProps & { nodes: v1.NodeSummary[] }) {
  const [selected, setSelected] = useParam("node");
  const owned = slotsByPartition(placement);

  function countSlots(matches: (partition: v1.PartitionDetail) => boolean): string {
    return formatCount(partitions.filter(matches).flatMap(({ id }) => owned.get(id) ?? []).length);
  }

  function isSelected({ node }: v1.NodeSummary): boolean {
    return String(node!.id) === selected;
  }

  function toggle(row: v1.NodeSummary): void {
    setSelected(isSelected(row) ? "" : String(row.node!.id));
  }

  return (
    <Table
      label="Nodes"
      rows={nodes}
      rowKey={({ node }) => node!.id}
      pageSize={10}
      isSelected={isSelected}
      onRowClick={toggle}
      columns={[
        {
          header: "Node",
          cell: (row) => (
            <button
              type="button"
              class="ring-choice"
              aria-pressed={isSelected(row)}
              onClick={() => toggle(row)}
            >
              <NodeName id={row.node!.id} />
            </button>
          ),
        },
        { header: "State", cell: NodeState },
        { header: "Zone", cell: ({ node }) => node!.zone || "–", wide: true },
        {
          header: "Slots led",
          cell: ({ node }) => countSlots(({ leader }) => leader === node!.id),
          numeric: true,
        },
        {
          header: "Slots stored",
          cell: (row) => countSlots(({ replicas }) => replicas.some(({ node }) => node === row.node!.id)),
          numeric: true,
          wide: true,
        },
      ]}
    />
  );
}

function PartitionTable({ placement, partitions }: RingProps) {
  const owned = slotsByPartition(placement);
  return (
    <TableCard
      label="Partitions"
      rows={partitions.map((partition) => ({ ...partition, main: mainReplica(partition) }))}
      rowKey={({ id }) => id}
      pageSize={32}
      onRowClick={({ id }) => navigate(partitionHref(id))}
      columns={[
        { header: "Partition", cell: ({ id }) => <a href={partitionHref(id)}>{`Partition ${id}`}</a> },
        { header: "State", cell: (row) => <PartitionState partition={row} placement={placement} /> },
        { header: "Leader", cell: ({ leader }) => (leader ? <NodeName id={leader} /> : "–") },
        { header: "Other replicas", cell: (row) => <OtherReplicas {...row} />, wide: true },
        {
          header: "Slots",
          cell: ({ id }) => formatCount(owned.get(id)?.length ?? 0),
          numeric: true,
          wide: true,
        },
        {
          header: "Records",
          cell: ({ main }) => (main ? formatCount(main.records) : "–"),
          numeric: true,
          wide: true,
        },
        {
          header: "Size",
          cell: ({ main }) => (main ? formatBytes(main.stored_bytes) : "–"),
          numeric: true,
          wide: true,
        },
      ]}
    />
  );
}

function OtherReplicas({ leader, replicas }: v1.PartitionDetail) {
  const others = replicas.filter(({ node }) => node !== leader);
  return (
    <div class="ring-nodes">
      {others.length > 0 ? others.map(({ node }) => <NodeName key={node} id={node} />) : "–"}
    </div>
  );
}
