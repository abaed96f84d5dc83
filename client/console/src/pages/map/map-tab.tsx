// The vector map of a collection: the choice of a sample, and the progress of its projection.

import "./map.css";

import type { v1 } from "flotilla-db";
import { ChartScatter, Shuffle } from "lucide-preact";

import { useParam } from "../../app";
import {
  Button,
  Card,
  EmptyCard,
  EmptyState,
  ErrorNotice,
  formatCount,
  Notice,
  plural,
  Progress,
  Select,
  Warnings,
} from "../../ui";
import { FilterInput } from "../collections/filter/filter-input";
import { isFilterError } from "../collections/filter/text";
import { vectorNames } from "../collections/schema";
import { MapView } from "./map-view";
import { useMap } from "./use-map";

const SIZES = [1_000, 5_000, 10_000, 20_000];
const SIZE_DEFAULT = 5_000;

type MapProps = { name: string; info: v1.GetCollectionResponse };
type MapJob = ReturnType<typeof useMap>;

export function MapTab(props: MapProps) {
  if (vectorNames(props.info.collection!.spec!).length > 0) {
    return <VectorMap {...props} />;
  }
  return (
    <EmptyCard icon={ChartScatter} title="This collection has no vectors">
      The map places records with similar vectors near each other.
    </EmptyCard>
  );
}

function VectorMap({ name, info }: MapProps) {
  const spec = info.collection!.spec!;
  const vectors = vectorNames(spec);
  const [vectorText, setVector] = useParam("using");
  const [sizeText, setSize] = useParam("size");
  const [seedText, setSeed] = useParam("seed");
  const [filter, setFilter] = useParam("filter");
  const vector = vectors.includes(vectorText) ? vectorText : vectors[0]!;
  const size = SIZES.find((size) => size === Number(sizeText)) ?? SIZE_DEFAULT;
  const seed = Number(seedText) >>> 0;
  const job = useMap(name, info, { vector, params: spec.vectors[vector]!, filter, size, seed });
  const { sample, layout, error } = job;
  return (
    <>
      <div class="map-options">
        <FilterInput spec={spec} value={filter} onApply={setFilter} error={error} />
        {vectors.length > 1 && (
          <Select aria-label="Vector name" value={vector} onValue={setVector} options={vectors} />
        )}
        <Select
          aria-label="Sample size"
          value={String(size)}
          onValue={setSize}
          options={SIZES.map((size) => ({ value: String(size), label: `Up to ${plural(size, "vector")}` }))}
        />
        <Button icon={Shuffle} onClick={() => setSeed(String(seed + 1))}>
          New sample
        </Button>
      </div>
      {!isFilterError(error) && <ErrorNotice error={error} onRetry={job.restart} />}
      {job.isOutdated && (
        <Notice
          actions={
            <Button small onClick={job.restart}>
              Draw again
            </Button>
          }
        >
          The collection has changed since this sample. The map omits deleted records, and lacks other
          changes.
        </Notice>
      )}
      <Warnings warnings={sample?.warnings} />
      <Card
        flush
        class="map"
        title={
          sample ? `${formatCount(sample.keys.length)} of ${plural(sample.total, "vector")}` : "Vector map"
        }
        description={<span role="status">{statusOf(job)}</span>}
        actions={
          (job.isRunning || job.isStopped) && (
            <>
              {job.isRunning && (
                <Progress label="Progress of the map" value={layout?.progress || job.readShare} />
              )}
              <Button small onClick={job.isRunning ? job.stop : job.restart}>
                {job.isRunning ? "Stop" : "Start again"}
              </Button>
            </>
          )
        }
      >
        {sample?.keys.length && layout ? (
          <MapView id={job.id} spec={spec} sample={sample} layout={layout} onChanged={job.expire} />
        ) : (
          <div class="map-placeholder">
            <EmptyState
              icon={ChartScatter}
              title={job.isRunning ? "Preparing the map" : "No vectors to show"}
            >
              {sample && `No record ${filter && "that matches the filter "}has the vector "${vector}".`}
            </EmptyState>
          </div>
        )}
      </Card>
    </>
  );
}

function statusOf({ layout, readShare, isStopped, error }: MapJob): string {
  if (isStopped || error) {
    return layout ? "Stopped. The layout is a preview." : "Stopped.";
  }
  if (!layout) {
    return readShare === undefined ? "Selecting a random sample…" : "Reading the vectors…";
  }
  if (layout.progress === 1) {
    return `Projected by ${layout.method}. Near points have similar vectors.`;
  }
  return layout.method === "PCA" ? "Preview by PCA. Finding the neighbors…" : "Arranging the points…";
}
