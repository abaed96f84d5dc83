// Loads a sample, runs its projection in a worker, and loads the values that color it.

import type { Client, v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { client, useLoad } from "../../app";
import { valueAt } from "../collections/values";
import { pointValue, type PointValue } from "./groups";
import type { Layout, ProjectionTask } from "./projection";
import { readRecords, readSample, type Sample, type SampleOptions, TRANSFER_BYTES_MAX } from "./sample";

interface MapState {
  /** The progress of the transfer, 0 to 1. */
  readShare?: number;
  sample?: Sample;
  layout?: Layout;
  /** The size of the collection at the time of the sample. */
  records?: v1.Int64;
  isStopped?: boolean;
}

/** The last complete map of a sign-in, so that a return from the selected records needs no projection. */
const lastMap = new WeakMap<Client, { id: string; state: MapState }>();

/** Empties `task.rows`, and returns the final layout. */
function runWorker(
  task: ProjectionTask,
  signal: AbortSignal,
  onLayout: (layout: Layout) => void,
): Promise<Layout> {
  signal.throwIfAborted();
  const worker = new Worker("map-worker.js");
  return new Promise<Layout>((resolve, reject) => {
    signal.addEventListener("abort", () => reject(signal.reason));
    worker.onerror = (event) =>
      reject(new Error(`The projection failed: ${event.message ?? "its script did not load"}`));
    worker.onmessage = ({ data }: MessageEvent<Layout>) => {
      onLayout(data);
      if (data.progress === 1) {
        resolve(data);
      }
    };
    worker.postMessage(task);
    // The worker has its own copy.
    task.rows.length = 0;
  }).finally(() => worker.terminate());
}

export function useMap(name: string, info: v1.GetCollectionResponse, options: SampleOptions) {
  const id = JSON.stringify([info.collection!.id, options]);
  const [starts, setStarts] = useState(0);
  const run = useMemo(() => ({}), [id, starts]);
  const [latest, setLatest] = useState<MapState & { run?: object }>({});
  const state: MapState = latest.run === run ? latest : {};

  async function build(signal: AbortSignal) {
    const update = (next: MapState) =>
      setLatest((previous) =>
        signal.aborted || (previous.run === run && previous.isStopped)
          ? previous
          : { ...next, run, records: info.status?.records },
      );
    const db = client();
    const cacheId = `${id} ${info.status?.records}`;
    const cached = lastMap.get(db);
    if (cached?.id === cacheId) {
      return update(cached.state);
    }
    const { sample, rows } = await readSample({ db, collection: name, signal }, options, (readShare) =>
      update({ readShare }),
    );
    const task = { rows, seed: options.seed, isManhattan: options.params.distance === "manhattan" };
    const layout = await runWorker(task, signal, (layout) => update({ sample, layout }));
    lastMap.set(db, { id: cacheId, state: { sample, layout } });
  }

  const { error, isLoading } = useLoad(build, [run], { enabled: !state.isStopped, isFixed: true });
  return {
    ...state,
    id,
    isOutdated: state.sample && state.records !== info.status?.records,
    error,
    isRunning: isLoading,
    stop: () => setLatest({ ...state, run, isStopped: true }),
    /** For a change that leaves the size of the collection equal. */
    expire() {
      lastMap.delete(client());
      setLatest((previous) => ({ ...previous, records: undefined }));
    },
    restart: () => setStarts(starts + 1),
  };
}

/** Loads the value of a field, if any, for each record that still exists, and notices changed records. */
export function useValues(spec: v1.CollectionSpec, { keys, versions }: Sample, field: string) {
  async function load(signal: AbortSignal) {
    let unchanged = 0;
    const values = new Map<v1.Key, PointValue>();
    const source = { db: client(), collection: spec.name, signal };
    const isComplete = await readRecords(source, { keys, fields: field ? [field] : [] }, (records) => {
      for (const { key, version, payload } of records) {
        unchanged += Number(version === versions?.get(key));
        values.set(key, pointValue(valueAt(payload, field), spec.fields[field]));
      }
    });
    if (!isComplete) {
      throw new Error(`The values of ${field} exceed ${TRANSFER_BYTES_MAX / 1e6} MB. Choose another field.`);
    }
    return Object.assign(values, { isChanged: unchanged < keys.length });
  }
  return useLoad(load, [keys, field]);
}
