// Form controls. A `Field` connects its label, hint and error to the control inside it.

import { ChevronDown, type LucideIcon } from "lucide-preact";
import {
  type ComponentChildren,
  type ComponentProps,
  createContext,
  type InputHTMLAttributes,
  type SelectHTMLAttributes,
  type TextareaHTMLAttributes,
} from "preact";
import { useContext, useId } from "preact/hooks";

import { classes } from "./classes";

const ControlAttributes = createContext<{ id?: string }>({});

interface FieldProps {
  label: string;
  hint?: ComponentChildren;
  error?: ComponentChildren;
  hideLabel?: boolean;
  class?: string;
  children: ComponentChildren;
}

export function Field({ label, hint, error, hideLabel, children, ...rest }: FieldProps) {
  const id = useId();
  const noteId = error || hint ? `${id}-note` : undefined;
  const attributes = { id, "aria-describedby": noteId, "aria-invalid": Boolean(error) };
  return (
    <div class={classes("field", rest.class)}>
      <label for={id} class={hideLabel ? "sr-only" : "field-label"}>
        {label}
      </label>
      <ControlAttributes.Provider value={attributes}>{children}</ControlAttributes.Provider>
      {noteId && (
        <p id={noteId} class={error ? "field-error" : "small muted"} role={error ? "alert" : undefined}>
          {error || hint}
        </p>
      )}
    </div>
  );
}

interface TextProps {
  onValue?(value: string): void;
  mono?: boolean;
}

export function Input({ onValue, mono, ...rest }: TextProps & InputHTMLAttributes<HTMLInputElement>) {
  return (
    <input
      autocomplete="off"
      spellcheck={false}
      onInput={(event) => onValue?.(event.currentTarget.value)}
      {...useContext(ControlAttributes)}
      {...(rest as ComponentProps<"input">)}
      class={classes("input", mono && "mono", rest.class)}
    />
  );
}

export function TextArea({
  onValue,
  mono,
  ...rest
}: TextProps & TextareaHTMLAttributes<HTMLTextAreaElement>) {
  return (
    <textarea
      spellcheck={false}
      onInput={(event) => onValue?.(event.currentTarget.value)}
      {...useContext(ControlAttributes)}
      {...rest}
      class={classes("input", mono && "mono", rest.class)}
    />
  );
}

interface Choice<T> {
  value: T;
  label: string;
  disabled?: boolean;
  /** Replaces the label in `Segmented`. */
  icon?: LucideIcon;
}

interface ChoiceProps<T> {
  value: T;
  onValue(value: NoInfer<T>): void;
  options: readonly (string | Choice<string>)[];
}

function toChoice(option: string | Choice<string>): Choice<string> {
  return typeof option === "string" ? { value: option, label: option } : option;
}

type SelectProps<T> = ChoiceProps<T> &
  Omit<SelectHTMLAttributes<HTMLSelectElement>, "value" | "role" | "size" | "multiple">;

export function Select<T extends string>({ onValue, options, ...rest }: SelectProps<T>) {
  return (
    <span class={classes("select", rest.class)}>
      <select
        onChange={(event) => onValue(event.currentTarget.value as T)}
        {...useContext(ControlAttributes)}
        {...rest}
        class="input"
      >
        {options.map(toChoice).map(({ value, label, disabled }) => (
          <option key={value} value={value} disabled={disabled}>
            {label}
          </option>
        ))}
      </select>
      <ChevronDown />
    </span>
  );
}

/** Radio buttons in a row, for 2 to 5 short options. */
export function Segmented<T extends string>(props: ChoiceProps<T> & { label: string }) {
  const name = useId();
  return (
    <div class="segmented" role="radiogroup" aria-label={props.label}>
      {props.options.map(toChoice).map(({ value, label, disabled, icon: Icon }) => (
        <label key={value} title={Icon && label}>
          <input
            type="radio"
            name={name}
            checked={value === props.value}
            disabled={disabled}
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
