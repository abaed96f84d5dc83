import type { v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { collectionHref, href, partitionHref } from "../../app";
import { Button, Notice, plural, Prose, sentence } from "../../ui";

const COLLAPSED_COUNT = 4;
const TONES = { unspecified: "neutral", info: "info", warning: "warning", critical: "danger" } as const;

/** The server sorts the notices by severity. */
export function Attention({ notices }: { notices: v1.Notice[] }) {
  const [isExpanded, setExpanded] = useState(false);
  const hiddenCount = notices.length - COLLAPSED_COUNT;
  return (
    <section class="stack-tight" aria-label="Needs attention">
      {notices.slice(0, isExpanded ? undefined : COLLAPSED_COUNT).map((notice) => (
        <Notice
          tone={TONES[notice.severity]}
          title={<Prose text={sentence(notice.text)} />}
          actions={linkToSubject(notice)}
        >
          <Prose text={sentence(notice.remedy)} />
        </Notice>
      ))}
      {hiddenCount > 0 && (
        <Button small variant="ghost" aria-expanded={isExpanded} onClick={() => setExpanded(!isExpanded)}>
          {isExpanded ? "Show fewer notices" : `Show ${plural(hiddenCount, "more notice")}`}
        </Button>
      )}
    </section>
  );
}

function linkToSubject({ code, partition, collection }: v1.Notice) {
  if (/^(node_drain|moves_paused)/.test(code)) {
    return (
      <Button small href={href("/operations")}>
        Open operations
      </Button>
    );
  }
  if (partition) {
    return (
      <Button small href={partitionHref(partition)}>
        Open partition {partition}
      </Button>
    );
  }
  return (
    collection && (
      <Button small href={collectionHref(collection, "schema")}>
        Open collection
      </Button>
    )
  );
}
