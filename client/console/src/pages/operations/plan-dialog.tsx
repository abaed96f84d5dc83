import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";

import { type Load, useAction } from "../../app";
import { Button, Dialog, formatCount, Loaded, Notice, sentence } from "../../ui";

const WARNINGS_MAX = 5;

export interface OperationProps {
  /** The label of the button that starts the operation, and the default title. */
  verb: string;
  title?: string;
  /** The explanation and the inputs above the plan. */
  children: ComponentChildren;
  isIrreversible?: boolean;
  onClose(): void;
}

interface PlanDialogProps<P> extends OperationProps {
  /** Must have no data while the inputs differ from those of the plan. */
  plan: Load<P>;
  renderPlan(plan: P): ComponentChildren;
  canStart(plan: P): boolean;
  start(plan: P): Promise<void>;
}

/** Shows the plan of an operation. The operation can start only while its plan is visible. */
export function PlanDialog<P>(props: PlanDialogProps<P>) {
  const { plan, onClose } = props;
  const start = useAction((shown: P) => props.start(shown).then(onClose));
  // The error refers to other inputs.
  useEffect(start.reset, [plan.data === undefined]);
  const isReady = plan.data !== undefined && !plan.error && props.canStart(plan.data);
  const footer = (
    <>
      <Button disabled={start.isRunning} onClick={onClose}>
        Cancel
      </Button>
      <Button
        variant={props.isIrreversible ? "danger" : "primary"}
        disabled={!isReady}
        busy={start.isRunning || plan.isLoading}
        onClick={() => start.run(plan.data!)}
      >
        {props.verb}
      </Button>
    </>
  );
  return (
    <Dialog
      title={props.title ?? props.verb}
      class="operations-dialog"
      onClose={onClose}
      action={start}
      footer={footer}
    >
      {props.children}
      <section class="stack" aria-label="Plan">
        <Loaded load={plan}>{props.renderPlan}</Loaded>
      </section>
    </Dialog>
  );
}

export function PlanWarnings({ warnings, title }: { warnings: string[]; title?: string }) {
  if (warnings.length === 0) {
    return null;
  }
  return (
    <Notice tone="warning" title={title}>
      {warnings.slice(0, WARNINGS_MAX).map((warning) => (
        <p>{sentence(warning)}</p>
      ))}
      {warnings.length > WARNINGS_MAX && (
        <details>
          <summary>{formatCount(warnings.length - WARNINGS_MAX)} more</summary>
          <p class="operations-lines">{warnings.slice(WARNINGS_MAX).map(sentence).join("\n")}</p>
        </details>
      )}
    </Notice>
  );
}
