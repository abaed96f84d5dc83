// The state that all pages share: the connection, the route and the hooks that load data.

export * from "./load";
export {
  collectionHref,
  href,
  navigate,
  partitionHref,
  setParams,
  useParam,
  useUnsavedGuard,
} from "./router";
export { client, sendHttp, serverUrl, useCaller, useClusterRight, useRight } from "./session";
