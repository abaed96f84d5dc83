import type { v1 } from "flotilla-db";
import { Trash2 } from "lucide-preact";
import { useState } from "preact/hooks";

import { client } from "../../../app";
import { Button, plural, toast, truncate } from "../../../ui";
import { DeleteDialog } from "../delete-dialog";
import { SLOW_TIMEOUT_MS } from "./slow-reads";

interface DeleteButtonProps {
  collection: string;
  checked: v1.Key[];
  filter?: v1.Filter;
  matchCount?: number;
  /** Without `keys`, the matches of the filter were deleted. */
  onDelete(keys?: v1.Key[]): void;
}

/** Deletes the checked records, or else all matches of the filter. */
export function DeleteButton({ collection, checked, filter, matchCount = 0, onDelete }: DeleteButtonProps) {
  const present =
    checked.length > 0
      ? { keys: checked, count: checked.length }
      : { filter, count: filter ? matchCount : 0 };
  // A reload of the table must not change the target while the user confirms it.
  const [target, setTarget] = useState<typeof present>();

  async function deleteRecords({ keys, filter }: typeof present) {
    const { deleted } = await client()
      .collection(collection)
      .delete(keys ?? { filter: filter! }, { timeoutMs: SLOW_TIMEOUT_MS });
    toast(`Deleted ${plural(deleted, "record")}.`);
    onDelete(keys);
  }

  return (
    <>
      {present.count > 0 && (
        <Button small variant="ghost" icon={Trash2} onClick={() => setTarget(present)}>
          {present.keys ? `Delete ${present.count} selected` : "Delete matches"}
        </Button>
      )}
      {target && (
        <DeleteDialog
          title={`Delete ${plural(target.count, "record")}?`}
          confirmation={target.keys ? undefined : collection}
          onDelete={() => deleteRecords(target)}
          onClose={() => setTarget(undefined)}
        >
          This deletes {target.keys ? "the selected records" : "the matches on all pages"}
          {typeof target.filter === "string" && (
            <>
              : <code>{truncate(target.filter, 300)}</code>
            </>
          )}
          .
        </DeleteDialog>
      )}
    </>
  );
}
