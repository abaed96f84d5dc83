// The interactive part of the map. Each action of the pointer also has a key or a button.

import { polygonContains } from "d3-polygon";
import { Maximize, ZoomIn, ZoomOut } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useId, useMemo, useRef, useState } from "preact/hooks";

import { Button, IconButton, Segmented, useWidth } from "../../ui";
import type { Group } from "./groups";
import { Points } from "./points";
import type { Layout } from "./projection";
import {
  distance,
  moved,
  nearestPoint,
  placePoints,
  type Position,
  type Size,
  WHOLE_MAP,
  zoomed,
} from "./viewport";

const ZOOM_STEP = 1.5;
const MOVE_STEP_PX = 40;
const HOVER_RADIUS_PX = 12;
const BRUSH_RADIUS_PX = 48;
const DRAG_STEP_PX = 4;

export interface SelectionProps {
  groups: Group[];
  selected: Set<number>;
  onSelect(points: Set<number>): void;
}

interface ScatterProps extends SelectionProps {
  layout: Layout;
  onOpen(point: number): void;
  describe(point: number): ComponentChildren;
}

export function Scatter({ layout, groups, selected, onSelect, onOpen, describe }: ScatterProps) {
  const area = useRef<HTMLDivElement>(null);
  const helpId = useId();
  const width = useWidth(area);
  const height = Math.max(Math.min(width, innerHeight - 380), 340);
  const center: Position = [width / 2, height / 2];
  const [view, setView] = useState(WHOLE_MAP);
  const [tool, setTool] = useState("Select");
  // With the keyboard, a circle in the center replaces the pointer.
  const [cursor, setCursor] = useState<Position | "keyboard">();
  const [drag, setDrag] = useState<Position[]>();
  const positions = useMemo(() => {
    const existing = new Set(groups.flatMap(({ points }) => points));
    return new Map(
      [...placePoints(layout, view, { width, height })].filter(([point]) => existing.has(point)),
    );
  }, [layout, groups, view, width, height]);
  const hovered =
    cursor === "keyboard"
      ? nearestPoint(positions, center, BRUSH_RADIUS_PX)
      : cursor && nearestPoint(positions, cursor, HOVER_RADIUS_PX);

  function positionOf(event: MouseEvent): Position {
    const { left, top } = area.current!.getBoundingClientRect();
    return [event.clientX - left, event.clientY - top];
  }

  function select(contains: (position: Position) => boolean, keepsSelection = false) {
    const points = [...positions].filter(([, position]) => contains(position)).map(([point]) => point);
    onSelect(new Set(keepsSelection ? [...selected, ...points] : points));
  }

  function onPointerDown(event: PointerEvent) {
    if (event.button === 0) {
      area.current!.setPointerCapture(event.pointerId);
      setDrag([positionOf(event)]);
      setCursor(undefined);
    }
  }

  function onPointerMove(event: PointerEvent) {
    const position = positionOf(event);
    if (!drag) {
      return setCursor(position);
    }
    const last = drag.at(-1)!;
    if (event.isPrimary && distance(last, position) > DRAG_STEP_PX) {
      setDrag([...drag, position]);
      if (tool === "Move") {
        setView(moved(view, position[0] - last[0], position[1] - last[1]));
      }
    }
  }

  function onPointerUp(event: PointerEvent) {
    setDrag(undefined);
    const point = nearestPoint(positions, positionOf(event), HOVER_RADIUS_PX);
    if (drag?.length === 1 && point !== undefined) {
      onOpen(point);
    } else if (drag && drag.length > 2 && tool === "Select") {
      select((position) => polygonContains(drag, position), event.shiftKey);
    }
  }

  function onWheel(event: WheelEvent) {
    // With the whole map in view, the wheel scrolls the page down.
    if (view.zoom > 1 || event.deltaY < 0) {
      event.preventDefault();
      const [x, y] = positionOf(event);
      setView(zoomed(view, ZOOM_STEP ** (-event.deltaY / 150), [x - center[0], y - center[1]]));
    }
  }

  const zoomIn = () => setView(zoomed(view, ZOOM_STEP));
  const zoomOut = () => setView(zoomed(view, 1 / ZOOM_STEP));
  const keyActions: Record<string, () => void> = {
    ArrowLeft: () => setView(moved(view, MOVE_STEP_PX, 0)),
    ArrowRight: () => setView(moved(view, -MOVE_STEP_PX, 0)),
    ArrowUp: () => setView(moved(view, 0, MOVE_STEP_PX)),
    ArrowDown: () => setView(moved(view, 0, -MOVE_STEP_PX)),
    "+": zoomIn,
    "=": zoomIn,
    "-": zoomOut,
    " ": () => select((position) => distance(position, center) <= BRUSH_RADIUS_PX, true),
    Enter: () => hovered !== undefined && onOpen(hovered),
    Escape: () => setCursor(undefined),
  };

  function onKeyDown(event: KeyboardEvent) {
    const action = keyActions[event.key];
    if (action && !event.ctrlKey && !event.metaKey && !event.altKey) {
      event.preventDefault();
      setCursor("keyboard");
      action();
    }
  }

  return (
    <div class="map-scatter">
      <div class="row map-tools">
        <Segmented label="Tool" value={tool} onValue={setTool} options={["Select", "Move"]} />
        <Button small variant="ghost" onClick={() => select(() => true)}>
          Select visible
        </Button>
        <span class="grow" />
        <IconButton small icon={ZoomIn} label="Zoom in" onClick={zoomIn} />
        <IconButton small icon={ZoomOut} label="Zoom out" onClick={zoomOut} />
        <IconButton small icon={Maximize} label="Show the whole map" onClick={() => setView(WHOLE_MAP)} />
      </div>
      <div
        ref={area}
        class="map-area"
        data-tool={tool}
        role="application"
        aria-label="Map"
        aria-describedby={helpId}
        tabIndex={0}
        {...{ onPointerDown, onPointerMove, onPointerUp, onWheel, onKeyDown }}
        onPointerCancel={() => setDrag(undefined)}
        onPointerLeave={() => setCursor(undefined)}
        onFocus={() => area.current!.matches(":focus-visible") && setCursor("keyboard")}
        onBlur={() => setCursor(undefined)}
      >
        <Points {...{ positions, groups, selected, width, height }} />
        <svg aria-hidden="true">
          {drag && tool === "Select" && <polygon points={drag.join(" ")} />}
          {cursor === "keyboard" && <circle cx="50%" cy="50%" r={BRUSH_RADIUS_PX} />}
        </svg>
        <div aria-live={cursor === "keyboard" ? "polite" : "off"}>
          {hovered !== undefined && (
            <Tooltip position={positions.get(hovered)!} width={width} height={height}>
              {describe(hovered)}
            </Tooltip>
          )}
        </div>
      </div>
      <p id={helpId} class="map-help small muted">
        In the map, arrow keys move, <kbd>+</kbd> and <kbd>−</kbd> zoom, <kbd>Space</kbd> selects the points
        in the circle, and <kbd>Enter</kbd> opens a record.
      </p>
    </div>
  );
}

function Tooltip({
  position: [x, y],
  width,
  height,
  children,
}: Size & { position: Position; children: ComponentChildren }) {
  const place = { left: `${x}px`, top: `${y}px` };
  // This shift keeps the box within the map.
  const translate = `${(-100 * x) / width}% ${y > height / 2 ? "calc(-100% - 12px)" : "12px"}`;
  return (
    <>
      <span class="map-marker" style={place} />
      <div class="map-tooltip small" role="tooltip" style={{ ...place, translate }}>
        {children}
      </div>
    </>
  );
}
