import type { v1 } from "flotilla-db";

import {
  formatAgo,
  formatBytes,
  formatCount,
  formatPercent,
  formatSchedule,
  plural,
  Stat,
  Stats,
} from "../../ui";

export function Totals({ summary }: { summary: v1.SummaryResponse }) {
  const { nodes, totals } = summary;
  if (!totals?.size) {
    return null;
  }
  const { size, partitions_without_leader: leaderless } = totals;
  const responding = nodes.filter(({ status }) => status?.responds).length;
  const indexProgress = Number(size.index_progress);
  return (
    <Stats>
      <Stat label="Nodes" value={`${responding} of ${nodes.length}`} hint="responding" />
      <Stat
        label="Collections"
        value={formatCount(totals.collections)}
        hint={
          indexProgress < 1
            ? `${formatPercent(indexProgress)} indexed`
            : totals.collections > 0 && "indexes complete"
        }
      />
      <Stat
        label="Records"
        value={formatCount(size.records)}
        hint={
          size.partitions_missing
            ? `without ${plural(size.partitions_missing, "partition")}`
            : `${formatBytes(size.stored_bytes)} of data`
        }
      />
      <Stat
        label="Partitions"
        value={formatCount(totals.partitions)}
        hint={
          leaderless
            ? `${formatCount(leaderless)} without a leader`
            : totals.partitions > 0 && "all have a leader"
        }
      />
      <Stat
        label="Running moves"
        value={summary.moves_paused ? "Paused" : formatCount(totals.moves_running)}
        hint={`${formatCount(totals.moves_queued)} queued`}
      />
      {!summary.is_limited && <BackupStat summary={summary} />}
    </Stats>
  );
}

function BackupStat({ summary: { backup, time_ms } }: { summary: v1.SummaryResponse }) {
  if (!backup) {
    return <Stat label="Automatic backups" value="Off" hint={<a href="#/operations">Open backups</a>} />;
  }
  return (
    <Stat
      label="Last backup"
      value={backup.last_success_ms ? formatAgo(backup.last_success_ms, time_ms) : "None yet"}
      hint={backup.has_failed ? "a recent attempt failed" : formatSchedule(backup.interval_seconds)}
    />
  );
}
