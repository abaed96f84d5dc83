// The state that all pages share: the connection, the route and the hooks that load data.

export { useDraft } from "./draft";
export * from "./load";
export { refresh } from "./refresh";
export {
  collectionHref,
  hasUnsavedWork,
  href,
  lastHref,
  navigate,
  partitionHref,
  setParams,
  useParam,
  useUnsavedGuard,
} from "./router";
export { client, sendHttp, serverUrl, useCaller, useClusterRight, useRight } from "./session";
