// The state that all pages share: the connection, the route and the hooks that load data.

export {
  type Action,
  type Load,
  type LoadOptions,
  useAction,
  useCall,
  useDebounced,
  useLoad,
  useModels,
} from "./load";
export { collectionHref, href, navigate, setParams, useParam, useUnsavedGuard } from "./router";
export { client, reportFailure, serverUrl, useCaller } from "./session";
