// The geometry of the map: zoom, positions on the screen, and the points near a position.

import type { Layout } from "./projection";

/** Pixels from the top left corner of the map. */
export type Position = [number, number];

export interface Size {
  width: number;
  height: number;
}

/** `x` and `y` are the position of the layout's center, in pixels from the center of the map. */
export const WHOLE_MAP = { x: 0, y: 0, zoom: 1 };
export type Viewport = typeof WHOLE_MAP;

const ZOOM_MAX = 256;
const MARGIN_PX = 24;

/** Keeps the point at `offset` from the center in its place. */
export function zoomed(view: Viewport, factor: number, offset: Position = [0, 0]): Viewport {
  const zoom = Math.min(Math.max(view.zoom * factor, 1), ZOOM_MAX);
  const ratio = zoom / view.zoom;
  const [x, y] = offset;
  return zoom === 1 ? WHOLE_MAP : { x: x + (view.x - x) * ratio, y: y + (view.y - y) * ratio, zoom };
}

export function moved(view: Viewport, x: number, y: number): Viewport {
  return { ...view, x: view.x + x, y: view.y + y };
}

/** Returns the positions of the visible points by their index, from left to right. */
export function placePoints(
  { xs, ys }: Layout,
  view: Viewport,
  { width, height }: Size,
): Map<number, Position> {
  const scaleX = (width / 2 - MARGIN_PX) / Math.max(0.01, ...xs);
  const scaleY = (height / 2 - MARGIN_PX) / Math.max(0.01, ...ys);
  const scale = Math.min(scaleX, scaleY) * view.zoom;
  const visible: [number, Position][] = [];
  for (let point = 0; point < xs.length; point++) {
    const x = width / 2 + view.x + xs[point]! * scale;
    const y = height / 2 + view.y + ys[point]! * scale;
    if (x >= 0 && x <= width && y >= 0 && y <= height) {
      visible.push([point, [x, y]]);
    }
  }
  return new Map(visible.sort((a, b) => a[1][0] - b[1][0]));
}

export function distance(a: Position, b: Position): number {
  return Math.hypot(a[0] - b[0], a[1] - b[1]);
}

export function nearestPoint(
  positions: Map<number, Position>,
  target: Position,
  distanceMax: number,
): number | undefined {
  let nearest;
  let best = distanceMax;
  for (const [point, position] of positions) {
    if (distance(position, target) < best) {
      best = distance(position, target);
      nearest = point;
    }
  }
  return nearest;
}
