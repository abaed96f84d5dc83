// A projected sample with its legend and its selection.

import type { v1 } from "flotilla-db";
import { Table2 } from "lucide-preact";
import { useEffect, useMemo } from "preact/hooks";

import { useCall, useDebounced, useDraft, useParam } from "../../app";
import { Button, ErrorNotice, formatCount, Loading, plural, Select, Swatch, truncate } from "../../ui";
import { RecordDrawer } from "../collections/records/record-drawer";
import { showSelection } from "../collections/records/selection";
import { textFields } from "../collections/schema";
import { addPaths, previewText, valueAt } from "../collections/values";
import { CATEGORIES_MAX, formatValue, type Group, groupPoints } from "./groups";
import type { Layout } from "./projection";
import type { Sample } from "./sample";
import { Scatter, type SelectionProps } from "./scatter";
import { useValues } from "./use-map";

const PROBE_RECORDS = 20;
const FIELDS_MAX = 300;
/** A path cannot be a dot, and an absent parameter selects the default field. */
const NO_FIELD = ".";

/** Finds undeclared fields in a few records, and the most varied keyword field that fits the legend. */
function useColorFields(spec: v1.CollectionSpec, keys: v1.Key[]): { fields: string[]; best?: string } {
  const request = { collection: spec.name, keys: keys.slice(0, PROBE_RECORDS), with_payload: true };
  const { data } = useCall("records/get", request);
  return useMemo(() => {
    const payloads = data?.records.map(({ payload }) => payload) ?? [];
    const paths = addPaths(Object.keys(spec.fields), payloads);
    const fields = paths.filter((path) => !/^(text|geo)/.test(spec.fields[path] ?? "")).slice(0, FIELDS_MAX);
    const candidates = fields
      .filter((path) => spec.fields[path] === "keyword")
      .map((path) => ({ path, values: new Set(payloads.map((payload) => valueAt(payload, path))).size }))
      .filter(({ values }) => values > 1 && values <= CATEGORIES_MAX);
    return { fields, best: candidates.sort((a, b) => b.values - a.values)[0]?.path };
  }, [spec, data]);
}

interface MapViewProps {
  /** Identifies the options of the sample. */
  id: string;
  spec: v1.CollectionSpec;
  sample: Sample;
  layout: Layout;
  /** A record of the sample was changed or deleted. */
  onChanged(): void;
}

export function MapView({ id, spec, sample, layout, onChanged }: MapViewProps) {
  const { keys } = sample;
  const { fields, best } = useColorFields(spec, keys);
  const [choice, setChoice] = useParam("color", best ?? NO_FIELD);
  const field = choice === NO_FIELD ? "" : choice;
  const values = useValues(spec, sample, field);
  const isChanged = values.data?.isChanged;
  useEffect(() => void (isChanged && onChanged()), [isChanged, layout]);
  const groups = useMemo<Group[]>(() => {
    const { data } = values;
    const all =
      data && field
        ? groupPoints(
            keys.map((key) => data.get(key)),
            spec.fields[field],
          )
        : [{ label: "All records", color: "var(--category-0)", points: [...keys.keys()] }];
    const exists = (point: number) => data?.has(keys[point]!) ?? true;
    return all
      .map((group) => ({ ...group, points: group.points.filter(exists) }))
      .filter(({ points }) => points.length > 0);
  }, [keys, values.data]);
  const [selectedKeys, setSelectedKeys] = useDraft<v1.Key[]>("selection", [], id);
  const selected = useMemo(() => {
    const chosen = new Set(selectedKeys);
    return new Set(groups.flatMap(({ points }) => points.filter((point) => chosen.has(keys[point]!))));
  }, [groups, selectedKeys]);
  const keysOf = (points: Set<number>) => [...points].map((point) => keys[point]!);
  const setSelected = (points: Set<number>) => setSelectedKeys(keysOf(points));
  const [record, setRecord] = useParam("record");
  const options = [{ value: NO_FIELD, label: "No field" }, ...new Set([...fields, field].filter(Boolean))];
  return (
    <div class="map-view">
      <Scatter
        layout={layout}
        groups={groups}
        selected={selected}
        onSelect={setSelected}
        onOpen={(point) => setRecord(String(keys[point]))}
        describe={(point) => (
          <>
            <strong class="mono">{truncate(String(keys[point]), 80)}</strong>
            {values.data && field && (
              <p>
                <span class="muted">{field}</span>{" "}
                {formatValue(values.data.get(keys[point]!), spec.fields[field])}
              </p>
            )}
            <Texts spec={spec} recordKey={keys[point]!} />
          </>
        )}
      />
      <div class="map-panel stack">
        <Select label="Color by" value={choice} onValue={setChoice} options={options} />
        <ErrorNotice error={values.error} onRetry={values.reload} />
        {values.isLoading && !values.data ? (
          <Loading />
        ) : (
          <Legend groups={groups} selected={selected} onSelect={setSelected} />
        )}
        <div class="map-selection stack-tight">
          <strong role="status">
            {selected.size > 0 ? `${plural(selected.size, "record")} selected` : "No selection"}
          </strong>
          <p class="small muted">Draw around points, or choose entries of the legend.</p>
          <div class="row">
            <Button
              variant="primary"
              icon={Table2}
              disabled={selected.size === 0}
              onClick={() => showSelection(spec.name, keysOf(selected))}
            >
              Show records
            </Button>
            <Button disabled={selected.size === 0} onClick={() => setSelected(new Set())}>
              Deselect
            </Button>
          </div>
        </div>
      </div>
      {record && <RecordDrawer spec={spec} recordKey={record} onClose={() => setRecord("")} />}
    </div>
  );
}

function Legend({ groups, selected, onSelect }: SelectionProps) {
  const isSelected = (group: Group) => group.points.every((point) => selected.has(point));

  function toggle(group: Group) {
    const next = new Set([...selected, ...group.points]);
    if (isSelected(group)) {
      group.points.forEach((point) => next.delete(point));
    }
    onSelect(next);
  }

  return (
    <div class="map-legend" role="group" aria-label="Legend">
      {groups.map((group) => (
        <button
          type="button"
          title={group.label}
          aria-pressed={isSelected(group)}
          onClick={() => toggle(group)}
        >
          <Swatch color={group.color} />
          <span class="grow">{truncate(group.label, 48)}</span>{" "}
          <span class="muted">{formatCount(group.points.length)}</span>
        </button>
      ))}
    </div>
  );
}

/** Loads the start of a record's texts when the pointer rests on its point. */
function Texts({ spec, recordKey }: { spec: v1.CollectionSpec; recordKey: v1.Key }) {
  const fields = textFields(spec).slice(0, 2);
  const enabled = useDebounced(recordKey, 120) === recordKey && fields.length > 0;
  const { data } = useCall("records/get", { collection: spec.name, keys: [recordKey], fields }, { enabled });
  const texts = fields.map((path) => previewText(valueAt(data?.records[0]?.payload, path)));
  return <>{texts.sort((a, b) => a.length - b.length).map((text) => text && <p>{text}</p>)}</>;
}
