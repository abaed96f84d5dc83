// Runs one projection. The page cancels it by terminating the worker.

import { project, type ProjectionTask } from "./projection";

self.onmessage = ({ data }: MessageEvent<ProjectionTask>) => {
  for (const layout of project(data)) {
    self.postMessage(layout);
  }
};
