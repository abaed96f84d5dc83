// The distribution of each field among the matching records. Only open facets send requests.

import { scaleLinear } from "d3-scale";
import type { CallOptions, v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { client, useLoad } from "../../../app";
import { Button, Card, describeError, formatCount, Loading, plural, Progress } from "../../../ui";
import { hasCondition, literal, quoteField, toggleCondition } from "../filter/text";
import { type Fields, isNumber, own, previewText, valueAt } from "../values";
import { type Bin, chooseBins } from "./bins";
import { slowRead } from "./slow-reads";

const TERMS_FIRST = 6;
const TERMS_MAX = 50;
const RANGE_TYPES = ["integer", "float", "datetime"];
const TERM_TYPES = ["keyword", "bool", "uuid"];

interface Scope {
  collection: string;
  filter?: v1.Filter;
  /** The part of the filter that the user can edit. */
  text: string;
  setText(text: string): void;
  /** Changes after a write. */
  /** Whether the table shows the result of `filter`. */
  isReady: boolean;
}

interface FacetProps {
  field: string;
  type: v1.FieldType;
  scope: Scope;
}

/** Has one bin for each bucket, or none if the buckets are terms. */
type Distribution = v1.AggregationResultBuckets & { bins: Bin[] };

export function Facets({
  spec,
  paths,
  payloads,
  scope,
}: {
  spec: v1.CollectionSpec;
  paths: string[];
  payloads: Fields[];
  scope: Scope;
}) {
  const suggested = useMemo(() => suggestFields(spec, payloads), [spec]);
  const facets = [...new Set([...suggested, ...Object.keys(spec.fields), ...paths])]
    .map((field) => ({ field, type: own(spec.fields, field) ?? guessType(field, payloads) }))
    .filter(({ type }) => RANGE_TYPES.includes(type) || TERM_TYPES.includes(type));
  return facets.length > 0 ? (
    <Card flush title="Facets" class="facets">
      {facets.map((facet) => (
        <Facet key={facet.field} {...facet} scope={scope} isSuggested={suggested.includes(facet.field)} />
      ))}
    </Card>
  ) : null;
}

function guessType(field: string, payloads: Fields[]): v1.FieldType {
  return payloads.some((payload) => isNumber(valueAt(payload, field))) ? "float" : "keyword";
}

/** Returns up to 4 indexed fields. Omits identifiers, because their facets are slow and not informative. */
function suggestFields({ fields }: v1.CollectionSpec, payloads: Fields[]): string[] {
  const ranges = Object.keys(fields).filter(
    (field) => RANGE_TYPES.includes(fields[field]!) && !/(^|_)id$/i.test(field),
  );
  const terms = Object.keys(fields)
    .filter((field) => TERM_TYPES.includes(fields[field]!))
    .map((field) => ({
      field,
      distinct: new Set(payloads.map((payload) => previewText(valueAt(payload, field)))).size,
    }))
    .filter(({ distinct }) => distinct <= payloads.length / 2)
    .sort((a, b) => Math.abs(a.distinct - TERMS_FIRST) - Math.abs(b.distinct - TERMS_FIRST));
  return [terms[0]?.field, ranges[0], ranges[1], terms[1]?.field].filter((field) => field !== undefined);
}

async function loadDistribution(
  { field, type, scope }: FacetProps,
  options: CallOptions,
): Promise<Distribution> {
  const collection = client().collection(scope.collection);
  const request = { ...options, filter: scope.filter };
  let bins: Bin[] = [];
  if (RANGE_TYPES.includes(type)) {
    const { results } = await collection.aggregate(
      { min: { field, metric: "min" }, max: { field, metric: "max" } },
      request,
    );
    bins = chooseBins(results.min.value, results.max.value, type === "integer");
  }
  const groups =
    bins.length > 0 ? { field, ranges: { ranges: bins } } : { field, terms: { size: TERMS_MAX } };
  const { results } = await collection.aggregate({ groups }, request);
  return { ...results.groups.buckets!, bins };
}

function Facet(props: FacetProps & { isSuggested: boolean }) {
  const { field, type, scope } = props;
  const [isOpen, setOpen] = useState(props.isSuggested);
  const { data, error, isLoading } = useLoad(
    (signal) => slowRead(signal, (options) => loadDistribution(props, options)),
    [type, scope.filter],
    { enabled: isOpen && scope.isReady, keepData: true },
  );
  const View = data?.bins.length ? Histogram : Terms;
  return (
    <details
      class="facet"
      aria-label={field}
      open={isOpen}
      onToggle={(event) => setOpen(event.currentTarget.open)}
    >
      <summary class="truncate">{field}</summary>
      {isLoading && (data ? <Progress label={`Updating ${field}`} /> : <Loading />)}
      {error ? <p class="field-error">{describeError(error)}</p> : data && <View {...props} data={data} />}
      {!error && data && data.missing_count > 0 && (
        <p class="muted small">{formatCount(data.missing_count)} without a value</p>
      )}
    </details>
  );
}

/** Maps the count of a bucket to a length in CSS. */
function lengthScale({ buckets }: Distribution) {
  return scaleLinear([0, Math.max(1, ...buckets.map(({ count }) => Number(count)))], ["0%", "100%"]);
}

function Terms({ field, scope, data }: FacetProps & { data: Distribution }) {
  const [isExpanded, setExpanded] = useState(false);
  const width = lengthScale(data);
  return (
    <div class="facet-terms">
      {data.buckets.slice(0, isExpanded ? TERMS_MAX : TERMS_FIRST).map(({ value, count }) => {
        const condition = `${quoteField(field)} = ${literal(value)}`;
        return (
          <button
            key={condition}
            type="button"
            class="facet-term"
            style={{ "--length": width(Number(count)) }}
            aria-pressed={hasCondition(scope.text, condition)}
            onClick={() => scope.setText(toggleCondition(scope.text, condition))}
          >
            <bdi class="truncate">{previewText(value)}</bdi> <span>{formatCount(count)}</span>
          </button>
        );
      })}
      {data.buckets.length === 0 && <p class="muted small">No values</p>}
      {isExpanded && data.other_count > 0 && (
        <p class="muted small">{formatCount(data.other_count)} with other values</p>
      )}
      {data.buckets.length > TERMS_FIRST && (
        <Button small variant="ghost" onClick={() => setExpanded(!isExpanded)}>
          {isExpanded ? "Show fewer" : "Show more"}
        </Button>
      )}
    </div>
  );
}

/** The bars are buttons instead of a canvas, so that the keyboard and screen readers can reach them. */
function Histogram({ field, scope, data }: FacetProps & { data: Distribution }) {
  const height = lengthScale(data);
  return (
    <div class="facet-histogram">
      <div class="facet-bars">
        {data.bins.map(({ from, to }, index) => {
          const count = Number(data.buckets[index]?.count);
          const condition = `${literal(from)} <= ${quoteField(field)} < ${literal(to)}`;
          const label = `${from} to ${to}: ${plural(count, "record")}`;
          return (
            <button
              key={index}
              type="button"
              disabled={count === 0}
              aria-label={label}
              style={{ "--length": height(count) }}
              onClick={() => scope.setText(toggleCondition(scope.text, condition))}
            >
              <span class="truncate">{label}</span>
            </button>
          );
        })}
      </div>
      <p class="muted">
        <span class="truncate">{data.bins[0]!.from}</span>{" "}
        <span class="truncate">{data.bins.at(-1)!.to}</span>
      </p>
    </div>
  );
}
