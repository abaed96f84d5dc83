import { useCaller } from "../../app";

/** Whether the caller has a right for the whole cluster. It only disables controls: the server decides. */
export function useClusterRight(right: "admin" | "backup"): boolean {
  const { tenant, grants } = useCaller();
  return !tenant && grants.some((grant) => grant.has_all_collections && grant.rights.includes(right));
}
