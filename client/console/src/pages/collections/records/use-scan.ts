// Pages through a scan by its tokens. Only one page is in memory.

import type { Payload, StoredRecord, v1 } from "flotilla-db";
import { useMemo, useState } from "preact/hooks";

import { client, useLoad } from "../../../app";
import { SLOW_TIMEOUT_MS } from "./slow-reads";

const PAGE_SIZE = 50;

export type RecordRow = StoredRecord<Payload>;

interface Position {
  /** Compared by identity: a position is void after a change of the request. */
  request: v1.ScanRequest;
  next?: string;
  /** The number of records on earlier pages. */
  offset: number;
  previous?: Position;
}

/** Returns to the first page when the identity of `request` changes. */
export function useScan(request: v1.ScanRequest) {
  const first = useMemo((): Position => ({ request, offset: 0 }), [request]);
  const [chosen, setChosen] = useState(first);
  const position = chosen.request === request ? chosen : first;
  const load = useLoad(
    async (signal) => {
      const message = { ...request, next: position.next, limit: PAGE_SIZE, with_payload: true };
      const page = await client().call("records/scan", message, { signal, timeoutMs: SLOW_TIMEOUT_MS });
      let records = page.records as RecordRow[];
      // A later page has the state of the first one, which lacks newer writes.
      if (position.next && records.length > 0) {
        const keys = records.map(({ key }) => key);
        records = await client().collection(request.collection!).get(keys, { signal });
      }
      return { ...page, records, position };
    },
    [position],
    { keepData: true },
  );
  const page = load.data;
  const records = useMemo(() => page?.records ?? [], [page]);
  const isCurrent = page?.position === position;
  return {
    load,
    records,
    /** False while `records` belong to an earlier request or page. */
    isCurrent,
    onPrevious: position.previous && (() => setChosen(position.previous!)),
    onNext:
      isCurrent && page.next
        ? () =>
            setChosen({
              request,
              next: page.next,
              offset: position.offset + records.length,
              previous: position,
            })
        : undefined,
    restart: () => setChosen({ ...first }),
  };
}
