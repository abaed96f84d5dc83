// Charts by uPlot, with the colours of the theme and the width of their container.

import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import { Swatch } from "./layout";
import { resolveColor, useTheme } from "./theme";

/** Returns the width of an element in pixels, or 0 before the first layout. */
export function useWidth(ref: { current: Element | null }): number {
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.floor(entry!.contentRect.width)));
    if (ref.current) {
      observer.observe(ref.current);
    }
    return () => observer.disconnect();
  }, [ref]);
  return width;
}

interface ChartProps {
  label: string;
  height: number;
  data: uPlot.AlignedData;
  /** Called again after a change of the theme or of `deps`. */
  options(): Partial<uPlot.Options>;
  deps: readonly unknown[];
}

export function Chart({ label, height, data, options, deps }: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const width = useWidth(container);
  const theme = useTheme();
  useLayoutEffect(() => {
    if (width === 0) {
      return;
    }
    const custom = options();
    const axes = [0, 1].map((index) => ({ ...themedAxis(index === 1), ...custom.axes?.[index] }));
    const merged = { legend: { show: false }, series: [], ...custom, axes, width, height };
    plot.current = new uPlot(merged, data, container.current!);
    return () => {
      plot.current?.destroy();
      plot.current = null;
    };
  }, [theme, width === 0, ...deps]);
  useLayoutEffect(() => plot.current?.setSize({ width, height }), [width, height]);
  useLayoutEffect(() => plot.current?.setData(data), [data]);
  return (
    <div ref={container} class="chart" style={{ height: `${height}px` }} role="img" aria-label={label} />
  );
}

/** With uPlot's steps of 1 and 5 minutes, a narrow chart often has only one label. */
const TICK_SECONDS = [10, 15, 30, 60, 120, 180, 300, 600, 1_800, 3_600];

function themedAxis(hasGrid: boolean): uPlot.Axis {
  return {
    stroke: resolveColor("var(--text-muted)"),
    font: `11px ${getComputedStyle(document.body).fontFamily}`,
    grid: { show: hasGrid, stroke: resolveColor("var(--border)"), width: 1 },
    ticks: { show: false },
  };
}

interface TimeChartProps {
  label: string;
  /** Unix time in seconds, ascending. */
  times: number[];
  /** A null value is a gap in the line. */
  series: { label: string; values: (number | null)[]; color: string }[];
  format(value: number): string;
}

const TIME_SPAN_SECONDS_MIN = 60;

/** Lines over time. The legend contains the values at the pointer, or else the latest values. */
export function TimeChart({ label, times, series, format }: TimeChartProps) {
  const [hovered, setHovered] = useState<number | null | undefined>(null);
  const data = useMemo<uPlot.AlignedData>(
    () => [times, ...series.map(({ values }) => values)],
    [times, series],
  );
  const colors = series.map(({ color }) => color);

  function options(): Partial<uPlot.Options> {
    return {
      padding: [8, 26, 0, 0],
      cursor: { y: false, drag: { x: false, y: false } },
      hooks: { setCursor: [(plot) => setHovered(plot.cursor.idx)] },
      scales: {
        x: { range: timeRange },
        y: { range: (_plot, _min, max) => uPlot.rangeNum(0, max || 1, 0.1, true) },
      },
      axes: [
        { size: 24, space: 70, incrs: TICK_SECONDS, values: (_, ticks) => ticks.map(formatClock) },
        { size: axisWidth, space: 32, values: (_, ticks) => ticks.map(format) },
      ],
      series: [{}, ...colors.map(resolveColor).map(line)],
    };
  }

  return (
    <div class="stack-tight">
      <Chart label={label} height={164} data={data} options={options} deps={[colors.join()]} />
      <ul class="chart-legend">
        {series.map(({ label, values }, index) => {
          const value = values.at(hovered ?? -1);
          return (
            <li key={label}>
              <Swatch color={colors[index]!} />
              {label} <strong>{typeof value === "number" ? format(value) : "–"}</strong>
            </li>
          );
        })}
      </ul>
    </div>
  );
}

function timeRange({ data: [times] }: uPlot): uPlot.Range.MinMax {
  const end = times.at(-1) ?? Date.now() / 1000;
  return [Math.min(times[0] ?? end, end - TIME_SPAN_SECONDS_MIN), end];
}

function axisWidth(_plot: uPlot, labels: string[] | null): number {
  return 10 + 7 * Math.max(2, ...(labels ?? []).map((label) => label.length));
}

function line(color: string): uPlot.Series {
  const points = { show: false, size: 5, fill: color, filter: isolatedPoints };
  return { stroke: color, fill: `${color}10`, width: 1.5, points };
}

/** A value between two gaps has no line, so it needs a dot. */
function isolatedPoints(plot: uPlot, seriesIndex: number): number[] {
  const exists = Array.from(plot.data[seriesIndex]!, (value) => typeof value === "number");
  return [...exists.keys()].filter((index) => exists[index] && !exists[index - 1] && !exists[index + 1]);
}

function formatClock(seconds: number): string {
  return new Date(seconds * 1000).toTimeString().slice(0, 8);
}
