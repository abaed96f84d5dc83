import type { v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, useAction } from "../../app";
import { ActionDialog, Input, Select, toast } from "../../ui";
import { FIELD_TYPES } from "./create-dialog";

interface FieldDialogProps {
  spec: v1.CollectionSpec;
  /** The path of the field that gets another type. Empty for a new field. */
  existing: string;
  onClose(): void;
}

export function FieldDialog({ spec, existing, onClose }: FieldDialogProps) {
  const [path, setPath] = useState(existing);
  const types = FIELD_TYPES.filter((type) => type !== spec.fields[existing]);
  const [type, setType] = useState(types[0]!);
  const save = useAction(async () => {
    await client()
      .collection(spec.name)
      .update({
        drop_fields: existing ? [existing] : [],
        add_fields: { [path.trim()]: type },
        lenient: spec.lenient_fields.includes(existing),
      });
    toast(`${existing ? "Changed" : "Added"} the field ${path.trim()}.`);
    onClose();
  });
  return (
    <ActionDialog
      title={existing ? "Change the type" : "New indexed field"}
      verb={existing ? "Change" : "Add"}
      action={save}
      onClose={onClose}
    >
      <p>
        The cluster indexes existing records in the background. New values must have this type. Stored values
        are not converted: the text "7" stays, and equals no integer.
      </p>
      <Input
        label="Field name"
        hint="A name, or a path such as owner.team."
        required
        autofocus
        disabled={existing !== ""}
        value={path}
        onValue={setPath}
      />
      <Select
        label="Type"
        hint="A keyword matches as a whole. A text is searched by its words."
        options={types}
        value={type}
        onValue={setType}
      />
    </ActionDialog>
  );
}
