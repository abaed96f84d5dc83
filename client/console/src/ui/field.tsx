// Form controls. Those without a visible `label` need an `aria-label`.

import { ChevronDown, type LucideIcon } from "lucide-preact";
import type { ComponentChildren, ComponentProps, InputHTMLAttributes, SelectHTMLAttributes } from "preact";
import { useId } from "preact/hooks";

import { classes } from "./classes";

/** Returns a function that connects a control to one member of `values`. */
export function binder<T>(values: T, onChange: (values: T) => void) {
  return <K extends keyof T>(name: K) => ({
    value: values[name],
    onValue: (value: T[K]) => onChange({ ...values, [name]: value }),
  });
}

/** A form that does not load another page. */
export function Form({ onSubmit, ...rest }: ComponentProps<"form"> & { onSubmit(): void }) {
  function submit(event: Event) {
    event.preventDefault();
    onSubmit();
  }
  return <form {...rest} onSubmit={submit} />;
}

interface FieldProps {
  label?: string;
  hint?: ComponentChildren;
  error?: ComponentChildren;
  hideLabel?: boolean;
  fieldClass?: string;
}

/** Connects a control to its label, hint and error. `control` receives all other attributes. */
function useField<P extends FieldProps>(props: P, control: (attributes: object) => ComponentChildren) {
  const { label, hint, error, hideLabel, fieldClass, ...rest } = props;
  const id = useId();
  if (!label) {
    return control(rest);
  }
  const noteId = error || hint ? `${id}-note` : undefined;
  return (
    <div class={classes("field", fieldClass)}>
      <label for={id} class={hideLabel ? "sr-only" : "field-label"}>
        {label}
      </label>
      {control({ id, "aria-describedby": noteId, "aria-invalid": Boolean(error), ...rest })}
      {noteId && (
        <p id={noteId} class={error ? "field-error" : "small muted"} role={error ? "alert" : undefined}>
          {error || hint}
        </p>
      )}
    </div>
  );
}

interface TextProps extends FieldProps {
  onValue(value: string): void;
}

type InputProps = TextProps & InputHTMLAttributes<HTMLInputElement> & { suggestions?: string[] };

export function Input({ onValue, suggestions, ...rest }: InputProps) {
  const listId = useId();
  const options = suggestions?.map((value) => <option key={value} value={value} />);
  return useField({ ...rest, list: suggestions && listId }, (attributes) => (
    <>
      <input
        autocomplete="off"
        spellcheck={false}
        onInput={(event) => onValue(event.currentTarget.value)}
        {...attributes}
        class={classes("input", rest.class)}
      />
      {options && <datalist id={listId}>{options}</datalist>}
    </>
  ));
}

export function TextArea({ onValue, ...rest }: TextProps & ComponentProps<"textarea">) {
  return useField(rest, (attributes) => (
    <textarea
      class="input mono"
      spellcheck={false}
      onInput={(event) => onValue(event.currentTarget.value)}
      {...attributes}
    />
  ));
}

interface Choice {
  value: string;
  label: string;
  /** Replaces the label in `Segmented`. */
  icon?: LucideIcon;
}

interface ChoiceProps<T> {
  value: T;
  onValue(value: NoInfer<T>): void;
  options: readonly (string | Choice)[];
}

function toChoice(option: string | Choice): Choice {
  return typeof option === "string" ? { value: option, label: option } : option;
}

type SelectProps<T> = FieldProps &
  ChoiceProps<T> &
  Omit<SelectHTMLAttributes<HTMLSelectElement>, "value" | "role" | "size" | "multiple">;

export function Select<T extends string>({ onValue, options, ...rest }: SelectProps<T>) {
  return useField(rest, (attributes) => (
    <span class={classes("select", rest.class)}>
      <select onChange={(event) => onValue(event.currentTarget.value as T)} {...attributes} class="input">
        {options.map(toChoice).map(({ value, label }) => (
          <option key={value} value={value}>
            {label}
          </option>
        ))}
      </select>
      <ChevronDown />
    </span>
  ));
}

/** Radio buttons in a row, for 2 to 5 short options. */
export function Segmented<T extends string>(props: ChoiceProps<T> & { label: string }) {
  const name = useId();
  return (
    <div class="segmented" role="radiogroup" aria-label={props.label}>
      {props.options.map(toChoice).map(({ value, label, icon: Icon }) => (
        <label key={value} title={Icon && label}>
          <input
            type="radio"
            name={name}
            checked={value === props.value}

            aria-label={Icon && label}
            onChange={() => props.onValue(value as T)}
          />
          {Icon ? <Icon /> : label}
        </label>
      ))}
    </div>
  );
}

interface CheckboxProps {
  label: ComponentChildren;
  checked: boolean;
  onValue(checked: boolean): void;
  disabled?: boolean;
  hideLabel?: boolean;
}

export function Checkbox({ label, onValue, hideLabel, ...rest }: CheckboxProps) {
  return (
    <label class="checkbox">
      <input type="checkbox" onChange={(event) => onValue(event.currentTarget.checked)} {...rest} />
      <span class={classes(hideLabel && "sr-only")}>{label}</span>
    </label>
  );
}
