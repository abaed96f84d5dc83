import type { v1 } from "flotilla-db";
import { useState } from "preact/hooks";

import { client, useAction } from "../../app";
import { ActionDialog, Input, Select, toast } from "../../ui";
import { FIELD_TYPES } from "./create-dialog";

interface FieldDialogProps {
  collection: string;
  onChange(): void;
  onClose(): void;
}

export function FieldDialog({ collection, onChange, onClose }: FieldDialogProps) {
  const [path, setPath] = useState("");
  const [type, setType] = useState<v1.FieldType>("keyword");
  const add = useAction(async () => {
    await client()
      .collection(collection)
      .update({ add_fields: { [path.trim()]: type } });
    toast(`Added the field ${path.trim()}.`);
    onChange();
    onClose();
  });
  return (
    <ActionDialog title="New indexed field" verb="Add" action={add} onClose={onClose}>
      <p>The cluster indexes existing records in the background. New values must have this type.</p>
      <Input
        label="Field name"
        hint="A name, or a path such as owner.team."
        required
        autofocus
        value={path}
        onValue={setPath}
      />
      <Select
        label="Type"
        hint="A keyword matches as a whole. A text is searched by its words."
        options={FIELD_TYPES}
        value={type}
        onValue={setType}
      />
    </ActionDialog>
  );
}
