//! The attribute for the async methods of gRPC services. `flotilla_proto` exports it.

use proc_macro::TokenStream;
use quote::{ToTokens as _, format_ident, quote};
use syn::{Block, FnArg, ImplItem, Item, ReturnType, Signature, TraitItem, parse_macro_input, parse_quote};

/// Lets the async methods of a trait, or of its implementation, return boxed futures. The methods may only
/// borrow `self`.
///
/// `async_trait` does the same, but adds lifetime bounds. Under these, the compiler does not cache which
/// types are `Send`, and checks the whole state of a server again for each value in each method.
#[proc_macro_attribute]
pub fn async_service(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut item = parse_macro_input!(item as Item);
    match &mut item {
        Item::Trait(service) => {
            for item in &mut service.items {
                if let TraitItem::Fn(method) = item {
                    box_future(&mut method.sig, method.default.as_mut());
                }
            }
        }
        Item::Impl(service) => {
            for item in &mut service.items {
                if let ImplItem::Fn(method) = item {
                    box_future(&mut method.sig, Some(&mut method.block));
                }
            }
        }
        _ => return quote!(compile_error!("expected a trait or its implementation");).into(),
    }
    item.into_token_stream().into()
}

fn box_future(signature: &mut Signature, body: Option<&mut Block>) {
    if signature.asyncness.take().is_none() {
        return;
    }
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + '_>>);
    let Some(body) = body else { return };
    // As in an async function, the future also owns the arguments that it does not use.
    let mut bindings = Vec::new();
    for (index, argument) in signature.inputs.iter_mut().enumerate() {
        if let FnArg::Typed(argument) = argument {
            let name = format_ident!("argument_{index}");
            let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
            bindings.push(quote!(let #name = #name; let #pattern = #name;));
        }
    }
    let statements = &body.stmts;
    // The branch declares the type of the result, so that `return` can convert values.
    body.stmts = parse_quote! {
        Box::pin(async move {
            if let Some(result) = None::<#output> {
                return result;
            }
            #(#bindings)*
            #(#statements)*
        })
    };
}
