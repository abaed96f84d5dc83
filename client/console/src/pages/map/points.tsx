// Draws the points with uPlot, as one series without lines for each color.

import { useMemo } from "preact/hooks";
import type uPlot from "uplot";

import { Chart, plural, resolveColor } from "../../ui";
import type { Group } from "./groups";
import type { Position } from "./viewport";

interface PointsProps {
  positions: Map<number, Position>;
  groups: Group[];
  selected: Set<number>;
  width: number;
  height: number;
}

export function Points({ positions, groups, selected, width, height }: PointsProps) {
  const layers = useMemo(() => {
    const isDimmed = (point: number) => selected.size > 0 && !selected.has(point);
    const ordered = [...groups].sort((a, b) => Number(!a.isRest) - Number(!b.isRest));
    return [
      { color: "var(--border)", points: groups.flatMap(({ points }) => points.filter(isDimmed)) },
      ...ordered.map(({ color, points }) => ({ color, points: points.filter((point) => !isDimmed(point)) })),
    ];
  }, [groups, selected]);

  const data = useMemo<uPlot.AlignedData>(() => {
    const columns = new Map([...positions.keys()].map((point, column) => [point, column]));
    const series = layers.map(({ points }) => {
      const ys = new Array<number | null>(positions.size).fill(null);
      for (const point of points.filter((point) => positions.has(point))) {
        ys[columns.get(point)!] = positions.get(point)![1];
      }
      return ys;
    });
    return [Array.from(positions.values(), ([x]) => x), ...series];
  }, [positions, layers]);

  const size = Math.round(Math.min(Math.max((0.3 * height) / Math.sqrt(positions.size), 2), 8));

  function options(): Partial<uPlot.Options> {
    const series = layers.map(({ color }) => ({
      paths: () => null,
      points: { show: true, size, width: 0, fill: `${resolveColor(color)}d9` },
    }));
    return {
      pxAlign: false,
      padding: [0, 0, 0, 0],
      cursor: { show: false },
      axes: [{ show: false }, { show: false }],
      scales: { x: { time: false, range: [0, width] }, y: { dir: -1, range: [0, height] } },
      series: [{}, ...series],
    };
  }

  const label = `${plural(positions.size, "point")} in view`;
  return (
    <Chart label={label} height={height} data={data} options={options} deps={[groups, size, width, height]} />
  );
}
