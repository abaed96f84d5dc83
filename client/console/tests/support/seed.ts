// The data that all tests share, and a steady load. Each run creates the same records.

import { setTimeout } from "node:timers/promises";

import type { Client } from "flotilla-db";

export const SEEDED_COLLECTIONS = ["articles", "events", "machines"];
export const DIMENSIONS = 32;

const SUBJECTS = {
  Storage: ["disk", "volume", "file system", "write-ahead log"],
  Security: ["certificate", "API key", "audit log", "access policy"],
  Network: ["load balancer", "firewall rule", "DNS record", "latency probe"],
  Search: ["index", "ranking model", "synonym list", "query cache"],
  Backup: ["backup", "restore job", "retention policy", "repository"],
  Replication: ["replica", "leader", "quorum", "standby cluster"],
};
const ACTIONS = ["Replace", "Monitor", "Repair", "Migrate", "Verify", "Tune", "Inspect"];
const OCCASIONS = [
  "without downtime",
  "after an outage",
  "before an upgrade",
  "under load",
  "in a new region",
];
const ADVICE = [
  "Create a backup first, and keep it for a week.",
  "The latency can rise for a few minutes.",
  "Check the free disk space of each node afterwards.",
  "Change one zone at a time.",
  "Test the procedure in a staging cluster.",
  "Record the result in the runbook.",
];

/** The generator of Park and Miller. */
class Random {
  #state = 123_456_789;

  next(): number {
    this.#state = (this.#state * 48_271) % 2_147_483_647;
    return this.#state / 2_147_483_647;
  }

  pick<T>(items: T[]): T {
    return items[Math.floor(this.next() * items.length)]!;
  }

  vector(): number[] {
    return Array.from({ length: DIMENSIONS }, () => this.next() - this.next());
  }

  date(): string {
    return new Date(Date.UTC(2024, 0, 1, Math.floor(Math.sqrt(this.next()) * 730 * 24))).toISOString();
  }
}

function* articles(random: Random) {
  const topics = Object.entries(SUBJECTS).map(([topic, names]) => {
    const center = random.vector();
    return { topic, subjects: names.map((name) => ({ name, vector: near(center, 0.4, random) })) };
  });
  for (let index = 0; index < 2_400; index++) {
    const { topic, subjects } = topics[index % topics.length]!;
    const subject = random.pick(subjects);
    const task = `the ${subject.name} ${random.pick(OCCASIONS)}`;
    const action = random.pick(ACTIONS);
    yield {
      key: index + 1,
      vectors: { default: near(subject.vector, 0.8, random) },
      payload: {
        title: `${action} ${task}`,
        body: `This guide describes how to ${action.toLowerCase()} ${task}. ${random.pick(ADVICE)}`,
        topic,
        tags: [
          random.pick(["guide", "guide", "runbook", "faq"]),
          random.pick(["linux", "cloud", "kubernetes"]),
        ],
        views: Math.floor(20_000 * random.next() * random.next()),
        rating: Math.round(10 + 40 * Math.sqrt(random.next())) / 10,
        published: random.date(),
        is_reviewed: random.next() < 0.7,
      },
    };
  }
}

function near(center: number[], spread: number, random: Random): number[] {
  return random.vector().map((offset, index) => center[index]! + spread * offset);
}

function* machines(random: Random) {
  for (let number = 1; number <= 600; number++) {
    const cpus = random.pick([2, 2, 4, 4, 8, 16, 32]);
    yield {
      key: `vm-${String(number).padStart(4, "0")}`,
      payload: {
        site: random.pick(["oslo", "oslo", "rome", "lisbon", "tokyo"]),
        os: random.pick(["debian", "debian", "ubuntu", "windows"]),
        state: random.pick(["running", "running", "running", "stopped"]),
        cpus,
        memory_gb: cpus * random.pick([2, 4, 8]),
        created: random.date(),
      },
    };
  }
}

export async function seed(db: Client): Promise<void> {
  await db.createCollection("articles", {
    partitions: 6,
    vectors: { default: { dims: DIMENSIONS, distance: "cosine" } },
    fields: {
      title: "text",
      body: "text",
      topic: "keyword",
      tags: "keyword",
      views: "integer",
      rating: "float",
      published: "datetime",
      is_reviewed: "bool",
    },
    languages: { title: "english", body: "english" },
  });
  await db.collection("articles").upsert(articles(new Random()));
  // Seals the segments.
  await db.collection("articles").compact();
  await db.createCollection("machines", {
    partitions: 1,
    fields: {
      site: "keyword",
      os: "keyword",
      state: "keyword",
      cpus: "integer",
      memory_gb: "integer",
      created: "datetime",
    },
  });
  await db.collection("machines").upsert(machines(new Random()));
  await db.createCollection("events", { partitions: 1, fields: { kind: "keyword", time: "datetime" } });
}

/** Sends up to 5 writes and 5 searches per second. Ignores failures, because tests kill servers. */
export async function runLoad(db: Client, signal: AbortSignal): Promise<void> {
  const random = new Random();
  for (let key = 1; !signal.aborted; key++) {
    const payload = { kind: random.pick(["login", "search", "logout"]), time: new Date().toISOString() };
    await Promise.allSettled([
      db.collection("events").upsert([{ key, payload }], { signal }),
      db.collection("articles").search({ vector: random.vector(), signal }),
      setTimeout(200),
    ]);
  }
}
